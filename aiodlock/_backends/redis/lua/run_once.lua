-- A poll by one who wants the result of a run, and is to run only where there is none.
--
-- KEYS  1 to 4 as acquire.lua   5 result (string)
-- ARGV  as acquire.lua
--
-- Returns  {3, result}: the caller waits no more
--          else as acquire.lua

local result = redis.call('GET', KEYS[5])
if result then
  redis.call('ZREM', KEYS[3], ARGV[1])
  redis.call('ZREM', KEYS[4], ARGV[1])
  return {3, result}
end

-- include acquire
