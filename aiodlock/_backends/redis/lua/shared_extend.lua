-- Extend one holder's lease on a shared lock (a read-write lock or a semaphore), if the stored
-- fencing token matches the caller's. This script never shortens the lease.
--
-- KEYS[1]  lock (zset)
-- KEYS[2]  grants (zset)
-- ARGV[1]  owner token
-- ARGV[2]  TTL in ms
-- ARGV[3]  fencing token
--
-- Returns:
--   {1, remaining ms}  Extended.
--   {0}                The caller does not hold this lease. Nothing was changed.

local expires_at_ms = redis.call('ZSCORE', KEYS[1], ARGV[1])
local stored_fencing_str = redis.call('ZSCORE', KEYS[2], ARGV[1])
local time = redis.call('TIME')
local now_ms = time[1] * 1000 + math.floor(time[2] / 1000)

if not expires_at_ms or tonumber(expires_at_ms) <= now_ms
  or not stored_fencing_str or tonumber(stored_fencing_str) ~= tonumber(ARGV[3]) then
  return {0}
end

local remaining_ms, ttl_ms = expires_at_ms - now_ms, tonumber(ARGV[2])
if remaining_ms < ttl_ms then
  remaining_ms = ttl_ms
  -- When Redis is out of memory, it rejects ZADD unless the script has already run a write command.
  -- ZREM is a write command that Redis still allows. Start with a ZREM that removes nothing, so
  -- that the lease can be extended even on a full server.
  redis.call('ZREM', KEYS[1], '')
  redis.call('ZADD', KEYS[1], string.format('%.0f', now_ms + ttl_ms), ARGV[1])
  for _, key in ipairs(KEYS) do
    if redis.call('PTTL', key) < ttl_ms then
      redis.call('PEXPIRE', key, ARGV[2])
    end
  end
end
return {1, remaining_ms}
