-- Return the cached result of a `once` call if there is one. Otherwise continue with acquire.lua.
--
-- KEYS[1..4]  as in acquire.lua
-- KEYS[5]     result (string)
-- ARGV[1..4]  as in acquire.lua
--
-- If a result is cached, the script removes the caller from the queue and returns {3, result}.
-- Otherwise, it returns the same replies as acquire.lua.

local result = redis.call('GET', KEYS[5])
if result then
  redis.call('ZREM', KEYS[3], ARGV[1])
  redis.call('ZREM', KEYS[4], ARGV[1])
  return {3, result}
end

-- include acquire
