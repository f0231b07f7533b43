-- Extend a lease on a read-write lock, and store the fencing token that the Redlock nodes agreed
-- on. This script runs on each node separately, and never shortens the lease. confirm.lua does the
-- same for an exclusive lock.
--
-- KEYS:
--   lock_key        zset
--   counter_key     string
--   grants_key      zset
-- ARGV:
--   token           owner token
--   ttl_str         TTL in ms
--   fencing_str     the agreed fencing token, or 0 if fencing is disabled (the stored token is not
--                   changed)
--   downgrade_flag  1 to downgrade a writer to a reader, else 0
--
-- Returns:
--   {1, remaining ms}  Confirmed.
--   {0}                The caller is not a holder. Any leftover entry in `grants` was removed.

local lock_key, counter_key, grants_key = KEYS[1], KEYS[2], KEYS[3]
local token, ttl_str, fencing_str, downgrade_flag = ARGV[1], ARGV[2], ARGV[3], ARGV[4]

-- include parts/clock
-- include parts/extend_ttl
-- include parts/raise_counter

local expires_at_ms = redis.call('ZSCORE', lock_key, token)
local stored_fencing_str = redis.call('ZSCORE', grants_key, token)
local _, now_ms = read_clock()

if not expires_at_ms or tonumber(expires_at_ms) <= now_ms or not stored_fencing_str then
  -- The caller has no lease on this node, so it will never ask this node to release one. Remove the
  -- caller's leftover entries from the `grants` sorted set now.
  redis.call('ZREM', grants_key, token, '+' .. token)
  return {0}
end

-- When Redis is out of memory, it rejects SET and ZADD unless the script has already run a write
-- command. ZREM is a write command that Redis still allows. Run a ZREM that removes nothing, so
-- that the lease can be extended even if the server is out of memory.
redis.call('ZREM', lock_key, '')
if fencing_str ~= '0' then
  raise_counter(fencing_str)
  if tonumber(stored_fencing_str) ~= tonumber(fencing_str) then
    redis.call('ZADD', grants_key, fencing_str, token)
  end
end
if downgrade_flag == '1' then
  redis.call('ZADD', grants_key, 0, '+' .. token)
end

local remaining_ms = expires_at_ms - now_ms
local ttl_ms = tonumber(ttl_str)
if remaining_ms < ttl_ms then
  remaining_ms = ttl_ms
  redis.call('ZADD', lock_key, string.format('%.0f', now_ms + ttl_ms), token)
  extend_ttl(lock_key, ttl_ms, ttl_str)
  extend_ttl(grants_key, ttl_ms, ttl_str)
end
return {1, remaining_ms}
