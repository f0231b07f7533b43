-- Extend one holder's lease on a shared lock (a read-write lock or a semaphore), if the stored
-- fencing token matches the caller's. This script never shortens the lease.
--
-- KEYS:
--   lock_key     zset
--   grants_key   zset
-- ARGV:
--   token        owner token
--   ttl_str      TTL in ms
--   fencing_str  fencing token
--
-- Returns:
--   {1, remaining ms}  Extended.
--   {0}                The caller does not hold this lease. Nothing was changed.

local lock_key, grants_key = KEYS[1], KEYS[2]
local token, ttl_str, fencing_str = ARGV[1], ARGV[2], ARGV[3]

-- include parts/clock
-- include parts/extend_ttl

local expires_at_ms = redis.call('ZSCORE', lock_key, token)
local stored_fencing_str = redis.call('ZSCORE', grants_key, token)
local _, now_ms = read_clock()

if not expires_at_ms or tonumber(expires_at_ms) <= now_ms
  or not stored_fencing_str or tonumber(stored_fencing_str) ~= tonumber(fencing_str) then
  return {0}
end

local remaining_ms = expires_at_ms - now_ms
local ttl_ms = tonumber(ttl_str)
if remaining_ms < ttl_ms then
  remaining_ms = ttl_ms
  -- When Redis is out of memory, it rejects ZADD unless the script has already run a write command.
  -- ZREM is a write command that Redis still allows. Start with a ZREM that removes nothing, so
  -- that the lease can be extended even on a full server.
  redis.call('ZREM', lock_key, '')
  redis.call('ZADD', lock_key, string.format('%.0f', now_ms + ttl_ms), token)
  extend_ttl(lock_key, ttl_ms, ttl_str)
  extend_ttl(grants_key, ttl_ms, ttl_str)
end
return {1, remaining_ms}
