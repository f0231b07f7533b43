-- Extend a lock on one node of a quorum, and store the fencing token that the quorum agreed on.
--
-- Each node generates its own fencing tokens, so the nodes can return different tokens for one
-- acquisition. The client therefore stores the agreed token on a majority of the nodes. The next
-- holder also needs a majority, so it reaches at least one of these nodes and gets a larger token.
--
-- This script never shortens the lock's TTL.
--
-- KEYS:
--   lock_key     string
--   counter_key  string
-- ARGV:
--   token        owner token
--   ttl_str      TTL in ms
--   fencing_str  the agreed fencing token, or 0 if fencing is disabled (the node keeps its own
--                token)
--
-- Returns:
--   {1, remaining ms}       Confirmed.
--   {0, lock value or nil}  The caller does not hold the lock. Nothing was changed.

local lock_key, counter_key = KEYS[1], KEYS[2]
local token, ttl_str, fencing_str = ARGV[1], ARGV[2], ARGV[3]

-- include parts/clock
-- include parts/extend_ttl
-- include parts/raise_counter

local value = redis.call('GET', lock_key)
local owner_prefix = token .. '/'
if not value or string.sub(value, 1, #owner_prefix) ~= owner_prefix then
  -- include parts/truncate
  return {0, truncate(value)}
end

-- A server that is out of memory rejects SET. Write the counter and the lock only if the stored
-- value must change, so that such a server can still extend the lock.
if fencing_str ~= '0' then
  raise_counter(fencing_str)
  if value ~= owner_prefix .. fencing_str then
    redis.call('SET', lock_key, owner_prefix .. fencing_str, 'KEEPTTL')
  end
end
return {1, extend_ttl(lock_key, tonumber(ttl_str), ttl_str)}
