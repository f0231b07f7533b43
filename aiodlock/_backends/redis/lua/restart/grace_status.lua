-- Report whether the caller may restore a lease that this server has lost (see restore.lua).
--
-- KEYS:
--   revoked_key  string: exists if the lease must not be restored
--
-- The caller also passes one key and two arguments for grace_args.lua, which removes them from KEYS
-- and ARGV before the code below runs.
--
-- Returns {1 if the lease may be restored else 0, marker, server time in ms, failover_grace in ms, end
-- of the grace period in ms}. The marker is a string that changes after each failover or restart
-- (see grace_marker.lua).

-- include restart/parts/grace_args
-- include restart/parts/grace_term

local revoked_key = KEYS[1]

local now_ms = math.floor(now_us / 1000)
local may_restore = grace_left_ms > 0 and redis.call('EXISTS', revoked_key) == 0
return {may_restore and 1 or 0, marker, now_ms, grace_ms, now_ms + grace_left_ms}
