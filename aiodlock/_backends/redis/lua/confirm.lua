-- Extend a lock on one node of a quorum, and store the fencing token that the quorum agreed on.
--
-- Each node generates its own fencing tokens, so the nodes can return different tokens for one
-- acquisition. The client therefore stores the agreed token on a majority of the nodes. The next
-- holder also needs a majority, so it reaches at least one of these nodes and gets a larger token.
--
-- This script never shortens the lock's TTL.
--
-- KEYS[1]  lock (string)
-- KEYS[2]  fence (string)
-- ARGV[1]  owner token
-- ARGV[2]  TTL in ms
-- ARGV[3]  the agreed fencing token, or 0 if fencing is disabled (the node keeps its own token)
--
-- Returns:
--   {1, remaining ms}       Confirmed.
--   {0, lock value or nil}  The caller does not hold the lock. Nothing was changed.

-- include fencing_counter
-- include truncate

local value = redis.call('GET', KEYS[1])
local owner_prefix = ARGV[1] .. '/'
if not value or string.sub(value, 1, #owner_prefix) ~= owner_prefix then
  return {0, truncate(value)}
end

-- A server that is out of memory rejects SET. Run each SET below only if the stored value must
-- change, so that such a server can still extend the lock.
if ARGV[3] ~= '0' then
  -- Fencing tokens must never decrease, so overwrite the counter only if the quorum's token is
  -- larger. If the counter holds invalid data, leave it unchanged and still extend the lease. That
  -- is safe because this node issues no new tokens until the counter is repaired.
  local last_fencing_token = read_counter()
  if last_fencing_token and last_fencing_token < tonumber(ARGV[3]) then
    write_counter(ARGV[3])
  end
  if value ~= owner_prefix .. ARGV[3] then
    redis.call('SET', KEYS[1], owner_prefix .. ARGV[3], 'KEEPTTL')
  end
end
local remaining_ms = redis.call('PTTL', KEYS[1])
if remaining_ms < tonumber(ARGV[2]) then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  remaining_ms = tonumber(ARGV[2])
end
return {1, remaining_ms}
