-- Report whether clients use the `failover_grace` option on this server. Read-only.
--
-- KEYS:
--   marker_key  string that stores the state of `failover_grace`, see grace_marker.lua
--
-- Returns {value of `failover_grace`, time left in the current grace period}, both in ms. Returns
-- {0, 0} if there is no marker.

local marker_key = KEYS[1]

-- include restart/parts/grace_marker

local marker = redis.call('GET', marker_key)
local marker_id, epoch, grace_ms, started_us = parse_marker(marker)
if not marker_id then
  return {0, 0}
end
-- A changed replication ID means that a restart or failover happened after the marker was written.
-- The next lock request will start a new grace period, so report the whole period as remaining.
if marker_id ~= (read_replication_id() or marker_id) then
  return {grace_ms, grace_ms + (epoch == '' and 0 or SENTINEL_WINDOW_MS)}
end
local now_us = read_clock()
local _, grace_left_ms = compute_delays(epoch, grace_ms, now_us, started_us)
return {grace_ms, math.max(grace_left_ms, 0)}
