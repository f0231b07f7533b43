-- Report whether the caller may restore a lease that this server has lost (see grace_restore.lua).
--
-- KEYS[1]  revoked (string): exists if the lease must not be restored
-- The caller also passes one key and two arguments for grace_term.lua, which removes them from KEYS
-- and ARGV before the code below runs.
--
-- Returns {1 if the lease may be restored else 0, marker, server time in ms, failover_grace in ms}.
-- The marker is a string that changes after each failover or restart (see grace_marker.lua).

-- include grace_term

local time = redis.call('TIME')
local may_restore = grace_left_ms > 0 and redis.call('EXISTS', KEYS[1]) == 0
return {may_restore and 1 or 0, marker, time[1] * 1000 + math.floor(time[2] / 1000), grace_ms}
