-- During a grace period, write back an exclusive lease that the server lost in a failover or
-- restart. The client can safely send the same request again.
--
-- KEYS:
--   lock_key, counter_key, queue_key and alive_key, as in acquire.lua
--   revoked_key      string: exists if the lease must not be restored
-- ARGV:
--   token            owner token
--   lease_value      lock value to write: "<owner token or cooldown token>/<fencing token>"
--   ttl_ms           TTL of the restored lease
--   expected_marker  the marker from grace_status.lua, a string that changes after a failover or
--                    restart
--   deadline_ms      deadline for this request, on the server's clock. It is no later than the end
--                    of the lease, so that a delayed request cannot restore an expired lease.
--
-- The caller also passes one key and two arguments for grace_args.lua, which removes them from KEYS
-- and ARGV before the code below runs.
--
-- Returns:
--   {1}  Restored.
--   {0}  The lease cannot be restored, now or later.
--   {2}  The deadline has passed or the marker has changed. The lease was not restored.

-- include grace_args
-- include grace_term

local lock_key, counter_key, queue_key, alive_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local revoked_key = KEYS[5]
local token, lease_value, ttl_ms, expected_marker = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local deadline_ms = ARGV[5]

-- include dequeue
-- include raise_counter

local _, now_ms = read_clock()
if marker ~= expected_marker or now_ms >= tonumber(deadline_ms) then
  return {2}
end
-- Refuse if the grace period is over, the lease was revoked, or the holder released the lease while
-- this request was in transit. The release scripts record such a release by adding the entry
-- "!<owner token>" to the sorted set at `alive_key`.
if grace_left_ms <= 0 or redis.call('EXISTS', revoked_key) == 1
  or redis.call('ZSCORE', alive_key, '!' .. token) then
  return {0}
end

local value = redis.pcall('GET', lock_key)
if value == lease_value then
  return {1}
end

-- If this server was a lagging replica before the failover, the lock key may still name an earlier
-- holder, which has a smaller fencing token. Overwrite the key in that case, but not if it belongs
-- to a later holder or to another application.
local fencing_str = string.match(lease_value, '%d+$')
local value_pattern = '^[^:]+:' .. string.rep('%x', 32) .. ':%d+/(%d+)$'
local stored_fencing_str = type(value) == 'string' and string.match(value, value_pattern)
if value and not (stored_fencing_str and tonumber(stored_fencing_str) < tonumber(fencing_str)) then
  -- When the client receives {0}, it reports the lease as lost. Another restore request may still
  -- be in transit, so mark the lease as revoked to keep that request from succeeding.
  redis.call('SET', revoked_key, '', 'PX', string.format('%.0f', grace_left_ms))
  return {0}
end

-- A new fencing token is the server's time or the fencing counter plus one, whichever is larger.
-- If this server's clock is behind the previous primary's, the next holder could get a smaller
-- token than the restored lease has. To prevent that, raise the counter to the restored token.
raise_counter(fencing_str)
dequeue(token)
redis.call('SET', lock_key, lease_value, 'PX', ttl_ms)
return {1}
