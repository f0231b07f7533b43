-- Take over a lease from its previous holder. The caller must present the ticket, which is the
-- value that the previous holder stored in the lock key with hand_over.lua. This script never
-- acquires a free lock.
--
-- If the client retries after a lost reply, the first attempt may already have replaced the ticket
-- with the caller's lease. So if the lock key holds a value other than the ticket, this script runs
-- the code of acquire.lua, which reports success if the caller already holds the lock.
--
-- KEYS:
--   lock_key, counter_key, queue_key and alive_key, as in acquire.lua
-- ARGV:
--   token, ttl_str, waiter_ttl_str and channel_prefix, as in acquire.lua
--   ticket_value  "<owner token>/0<fencing token>"
--
-- Returns the same replies as acquire.lua, or {0, "", 0, -1, 0} if the lock is free.

local lock_key, counter_key, alive_key = KEYS[1], KEYS[2], KEYS[4]
local token, ttl_str, ticket_value = ARGV[1], ARGV[2], ARGV[5]

-- include parts/clock
-- include parts/fencing_counter

local current_value = redis.call('GET', lock_key)
if not current_value then
  return {0, '', 0, -1, 0}
end
if current_value == ticket_value and not redis.call('ZSCORE', alive_key, '!' .. token) then
  local last_fencing_token = read_counter()
  if not last_fencing_token then
    return invalid_counter_error()
  end
  local now_us = read_clock()
  local fencing_str = string.format('%.0f', math.max(last_fencing_token + 1, now_us))
  write_counter(fencing_str)
  redis.call('SET', lock_key, token .. '/' .. fencing_str, 'PX', ttl_str)
  return {1, tonumber(fencing_str), tonumber(ttl_str), 0}
end

-- include exclusive/acquire
