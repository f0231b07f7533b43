-- Extend one or more locks. A lock is extended only if its key still has the expected value, and
-- its TTL is never shortened.
--
-- Extending a lock must keep working while Redis Cluster moves the lock's hash slot to another
-- node. During such a move, the server rejects a script with several keys if some of those keys do
-- not exist. This script therefore uses only one key per lock, and a cluster client passes only one
-- lock per call.
--
-- KEYS:
--   lock_keys       one string per lock
-- ARGV:
--   ttl_str         TTL in ms
--   expected_value  one per lock: "<owner token>/<fencing token>"
--
-- Returns a flat list with two items per lock:
--   1, remaining ms       Extended.
--   0, lock value or nil  The caller does not hold the lock. Nothing was changed.
--   0, error              The key could not be read. Nothing was changed.

local lock_keys, ttl_str = KEYS, ARGV[1]

-- include parts/extend_ttl
-- include parts/truncate

local ttl_ms = tonumber(ttl_str)
local reply = {}
for n, lock_key in ipairs(lock_keys) do
  local expected_value = ARGV[n + 1]
  -- Use pcall so that one key of the wrong type does not stop the other locks from being extended.
  local value = redis.pcall('GET', lock_key)
  if value == expected_value then
    reply[2 * n - 1] = 1
    reply[2 * n] = extend_ttl(lock_key, ttl_ms, ttl_str)
  else
    reply[2 * n - 1] = 0
    reply[2 * n] = truncate(value)
  end
end
return reply
