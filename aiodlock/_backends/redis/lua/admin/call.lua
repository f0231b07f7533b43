-- Run one command. `aiodlock doctor` uses this to test a command in the way that locks use it.
--
-- KEYS:
--   Any key in the hash slot that the command uses, so that a proxy can route the request.
-- ARGV:
--   command  the command's name and arguments
--
-- Returns the command's reply.

local command = ARGV

-- The name of this function depends on the Lua version.
return redis.call((table.unpack or unpack)(command))
