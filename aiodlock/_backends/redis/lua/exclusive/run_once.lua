-- Return the cached result of a `once` call if there is one. Otherwise continue with acquire.lua.
--
-- KEYS:
--   lock_key, counter_key, queue_key and alive_key, as in acquire.lua
--   result_key  string
-- ARGV:
--   token, ttl_str, waiter_ttl_str and channel_prefix, as in acquire.lua
--   omits_result  "1" if the client is already downloading the result for another caller, else "0"
--
-- If a result is cached, the script removes the caller from the queue and returns one of these:
--   {3, result}
--   {4, the result's first 32 bytes}
--       Only with omits_result, for a result of more than 1,000 bytes. These bytes identify the
--       result, because they contain the fencing token of its run.
-- Otherwise, it returns the same replies as acquire.lua.

local queue_key, alive_key, result_key = KEYS[3], KEYS[4], KEYS[5]
local token, omits_result = ARGV[1], ARGV[5]

-- include parts/dequeue

local result = redis.call('GET', result_key)
if result then
  dequeue(token)
  -- A small result is not worth the risk of a second request.
  if omits_result == '1' and #result > 1000 then
    return {4, string.sub(result, 1, 32)}
  end
  return {3, result}
end

-- include exclusive/acquire
