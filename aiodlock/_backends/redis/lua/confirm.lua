-- Extend a lock on one node of a quorum, and store the fencing token that the quorum agreed on.
--
-- Without this step, the largest fencing token of a later majority could be smaller than one that
-- an earlier majority issued. Never shortens the TTL.
--
-- KEYS[1]  lock (string)
-- KEYS[2]  fence (string)
-- ARGV[1]  owner token
-- ARGV[2]  TTL in ms
-- ARGV[3]  agreed fencing token, or 0 to keep the node's own (a quorum without fencing)
--
-- Returns:
--   {1, remaining ms}       Confirmed.
--   {0, lock value or nil}  The caller does not hold the lock. Nothing was changed.

local value = redis.call('GET', KEYS[1])
local owner_prefix = ARGV[1] .. '/'
if not value or string.sub(value, 1, #owner_prefix) ~= owner_prefix then
  return {0, value}
end

-- Write only values that change, because a server that is out of memory rejects every SET.
if ARGV[3] ~= '0' then
  -- Never lower the fence key. It expires after one day (86400 s).
  if (tonumber(redis.call('GET', KEYS[2]) or 0) or 0) < tonumber(ARGV[3]) then
    redis.call('SET', KEYS[2], ARGV[3], 'EX', 86400)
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
