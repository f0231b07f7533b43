-- Return the cached result of a `once` call if there is one. Otherwise continue with acquire.lua.
--
-- KEYS:
--   lock_key, counter_key, queue_key and alive_key, as in acquire.lua
--   result_key  string
-- ARGV:
--   token, ttl_str, waiter_ttl_str and channel_prefix, as in acquire.lua
--
-- If a result is cached, the script removes the caller from the queue and returns {3, result}.
-- Otherwise, it returns the same replies as acquire.lua.

local queue_key, alive_key, result_key = KEYS[3], KEYS[4], KEYS[5]
local token = ARGV[1]

-- include dequeue

local result = redis.call('GET', result_key)
if result then
  dequeue(token)
  return {3, result}
end

-- include acquire
