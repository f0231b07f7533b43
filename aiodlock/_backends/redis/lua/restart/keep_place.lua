-- Keep a waiter's queue entry from expiring during the default grace period, in which the waiter
-- cannot poll. This script adds no waiter and grants no lock.
--
-- KEYS:
--   queue_key and alive_key, as in acquire.lua
-- ARGV:
--   token  owner token
--
-- Returns {1} if the caller is in the queue, else {0}.

local queue_key, alive_key = KEYS[1], KEYS[2]
local token = ARGV[1]

-- include parts/clock
-- include parts/constants
-- include parts/extend_ttl

if not redis.call('ZSCORE', queue_key, token) then
  return {0}
end
local _, now_ms = read_clock()
redis.call('ZADD', alive_key, string.format('%.0f', now_ms + MAX_WAITER_TTL_MS), token)
extend_ttl(queue_key, QUEUE_TTL_MS)
extend_ttl(alive_key, QUEUE_TTL_MS)
return {1}
