-- Start a grace period if the server has restarted, was promoted to primary or was flushed since
-- the last call. Include this after grace_args.lua.
--
-- The main script can use `read_clock` and the variables `now_us`, `marker`, `grace_ms`,
-- `window_left_ms` (the time until leases may be extended) and `grace_left_ms` (the time until
-- locks may be acquired).

-- include restart/parts/grace_marker

local client_grace_ms = tonumber(client_grace_str)

-- A server gets a new replication ID when it becomes the primary, so a changed ID reveals a
-- failover. Check the ID in every call, because a connection can stay open while REPLICAOF demotes
-- the server and promotes it again.
local replication_id = read_replication_id()
if not replication_id then
  return redis.error_reply('NOIDENTITY INFO replication is not available')
end

local marker = redis.call('GET', marker_key)
local marker_id, epoch, grace_ms, started_us = parse_marker(marker)
local now_us = read_clock()
-- Sentinel can fail over to a replica and back again so quickly that the original primary is never
-- told to become a replica. Its replication ID then stays the same and does not reveal the
-- failover. To detect this case, also check Sentinel's configuration epoch, which changes with
-- every failover.
if marker_id ~= replication_id or (client_epoch ~= '' and client_epoch ~= epoch) then
  epoch = client_epoch
  grace_ms = client_grace_ms
  started_us = now_us
  marker = string.format('%s:%s:%.0f:%.0f', replication_id, epoch, grace_ms, now_us)
  redis.call('SET', marker_key, marker)
elseif client_grace_ms > grace_ms or started_us > now_us then
  -- If this client has a longer `failover_grace` than the one stored on the server, store the longer
  -- value, because the grace period must outlast every client's leases.
  --
  -- If the term starts in the future, the clock was set back, and the time that has really passed
  -- is unknown. Start the grace period again instead of waiting for the clock to catch up.
  grace_ms = math.max(grace_ms, client_grace_ms)
  marker = string.format(
    '%s:%s:%.0f:%.0f', replication_id, epoch, grace_ms, math.min(started_us, now_us))
  redis.call('SET', marker_key, marker)
end

local window_left_ms, grace_left_ms = compute_delays(epoch, grace_ms, now_us, started_us)
