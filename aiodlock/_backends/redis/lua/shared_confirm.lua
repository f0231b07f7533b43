-- Extend a lease on a read-write lock, and store the fencing token that the Redlock nodes agreed
-- on. This script runs on each node separately, and never shortens the lease. confirm.lua does the
-- same for an exclusive lock.
--
-- KEYS[1]  lock (zset)
-- KEYS[2]  fence (string)
-- KEYS[3]  grants (zset)
-- ARGV[1]  owner token
-- ARGV[2]  TTL in ms
-- ARGV[3]  the agreed fencing token, or 0 if fencing is disabled (the stored token is not changed)
-- ARGV[4]  1 to downgrade a writer to a reader, else 0
--
-- Returns:
--   {1, remaining ms}  Confirmed.
--   {0}                The caller is not a holder. Any leftover entry in `grants` was removed.

-- include fencing_counter

local expires_at_ms = redis.call('ZSCORE', KEYS[1], ARGV[1])
local stored_fencing_str = redis.call('ZSCORE', KEYS[3], ARGV[1])
local time = redis.call('TIME')
local now_ms = time[1] * 1000 + math.floor(time[2] / 1000)

if not expires_at_ms or tonumber(expires_at_ms) <= now_ms or not stored_fencing_str then
  -- The caller has no lease on this node, so it will never ask this node to release one. Remove the
  -- caller's leftover entries from the `grants` sorted set now.
  redis.call('ZREM', KEYS[3], ARGV[1], '+' .. ARGV[1])
  return {0}
end

-- When Redis is out of memory, it rejects SET and ZADD unless the script has already run a write
-- command. ZREM is a write command that Redis still allows. Run a ZREM that removes nothing, so
-- that the lease can be extended even if the server is out of memory.
redis.call('ZREM', KEYS[1], '')
if ARGV[3] ~= '0' then
  -- Fencing tokens must never decrease, so store the agreed token only if it is larger than this
  -- node's counter. If the counter holds invalid data, extend the lease without storing the token.
  -- That is safe because this node issues no new tokens until the counter is repaired.
  local last_fencing_token = read_counter()
  if last_fencing_token and last_fencing_token < tonumber(ARGV[3]) then
    write_counter(ARGV[3])
  end
  if tonumber(stored_fencing_str) ~= tonumber(ARGV[3]) then
    redis.call('ZADD', KEYS[3], ARGV[3], ARGV[1])
  end
end
if ARGV[4] == '1' then
  redis.call('ZADD', KEYS[3], 0, '+' .. ARGV[1])
end

local remaining_ms, ttl_ms = expires_at_ms - now_ms, tonumber(ARGV[2])
if remaining_ms < ttl_ms then
  remaining_ms = ttl_ms
  redis.call('ZADD', KEYS[1], string.format('%.0f', now_ms + ttl_ms), ARGV[1])
  for _, key in ipairs({KEYS[1], KEYS[3]}) do
    if redis.call('PTTL', key) < ttl_ms then
      redis.call('PEXPIRE', key, ARGV[2])
    end
  end
end
return {1, remaining_ms}
