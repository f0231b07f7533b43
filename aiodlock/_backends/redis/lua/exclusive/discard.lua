-- Delete the lock key if the caller holds the lock, without touching any other key.
--
-- While Redis Cluster moves the lock's hash slot to another node, the server can reject scripts
-- that use several keys, such as release.lua. If release.lua is rejected, the client runs this
-- single-key script instead. This script does not notify waiters, so they find the lock free at
-- their next poll.
--
-- break_lock() also uses this script to delete the cached result of a `once` call, whose value
-- starts with "<fencing token>/".
--
-- KEYS:
--   key    string: the lock or the result
-- ARGV:
--   token  owner token of the lock, or fencing token of the result
--
-- Returns:
--   {1, nil}                Deleted.
--   {0, lock value or nil}  The caller does not hold the lock.

local key = KEYS[1]
local token = ARGV[1]

-- include parts/truncate

local value = redis.call('GET', key)
if value and string.sub(value, 1, #token + 1) == token .. '/' then
  redis.call('DEL', key)
  return {1, false}
end
return {0, truncate(value)}
