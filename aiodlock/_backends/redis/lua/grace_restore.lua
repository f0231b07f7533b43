-- During a grace period, write back an exclusive lease that the server lost in a failover or
-- restart. The client can safely send the same request again.
--
-- KEYS[1..4]  lock, fence, queue and alive, as in acquire.lua
-- KEYS[5]     revoked (string): exists if the lease must not be restored
-- ARGV[1]     owner token
-- ARGV[2]     lock value to write: "<owner token or cooldown token>/<fencing token>"
-- ARGV[3]     TTL in ms
-- ARGV[4]     the marker from grace_status.lua, a string that changes after a failover or restart
-- ARGV[5]     deadline for this request, in ms on the server's clock. It is no later than the end
--             of the lease, so that a delayed request cannot restore an expired lease.
-- The caller also passes one key and two arguments for grace_term.lua, which removes them from KEYS
-- and ARGV before the code below runs.
--
-- Returns:
--   {1}  Restored.
--   {0}  The lease cannot be restored, now or later.
--   {2}  The deadline has passed or the marker has changed. The lease was not restored.

-- include grace_term
-- include fencing_counter

local time = redis.call('TIME')
if marker ~= ARGV[4] or time[1] * 1000 + math.floor(time[2] / 1000) >= tonumber(ARGV[5]) then
  return {2}
end
-- Refuse if the grace period is over, the lease was revoked, or the holder released the lease while
-- this request was in transit. The release scripts record such a release by adding the entry
-- "!<owner token>" to the sorted set at KEYS[4].
if grace_left_ms <= 0 or redis.call('EXISTS', KEYS[5]) == 1
  or redis.call('ZSCORE', KEYS[4], '!' .. ARGV[1]) then
  return {0}
end

local value = redis.pcall('GET', KEYS[1])
if value == ARGV[2] then
  return {1}
end

-- If this server was a lagging replica before the failover, the lock key may still name an earlier
-- holder, which has a smaller fencing token. Overwrite the key in that case, but not if it belongs
-- to a later holder or to another application.
local fencing_str = string.match(ARGV[2], '%d+$')
local stored_fencing_str = type(value) == 'string' and string.match(value, ':%d+/(%d+)$')
if value and not (stored_fencing_str and tonumber(stored_fencing_str) < tonumber(fencing_str)) then
  -- When the client receives {0}, it reports the lease as lost. Another restore request may still
  -- be in transit, so mark the lease as revoked to keep that request from succeeding.
  redis.call('SET', KEYS[5], '', 'PX', string.format('%.0f', grace_left_ms))
  return {0}
end

-- A new fencing token is the server's time or the fencing counter plus one, whichever is larger.
-- If this server's clock is behind the previous primary's, the next holder could get a smaller
-- token than the restored lease has. To prevent that, raise the counter to the restored token.
local last_fencing_token = read_counter()
if last_fencing_token and last_fencing_token < tonumber(fencing_str) then
  write_counter(fencing_str)
end
redis.call('ZREM', KEYS[3], ARGV[1])
redis.call('ZREM', KEYS[4], ARGV[1])
redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
return {1}
