-- Functions that read the state of the `failover_grace` option. See docs/concepts/proofs.md for the
-- safety argument.
--
-- A "term" is a period during which the same server stays the primary and loses no data. The
-- current term is stored in a Redis key called the "marker", whose value has this format:
--
--   "<replication ID>:<Sentinel epoch, or nothing>:<failover_grace in ms>:<start in microseconds>"
--
-- Redis generates a new replication ID whenever it starts or is promoted. A marker that was
-- replicated from another server, or loaded from disk, therefore never has the current ID.
--
-- The marker has no TTL. If it had one, the volatile-* eviction policies could evict it, which
-- would start a grace period.

-- include parts/clock

-- How long to wait after a Sentinel failover for all clients to stop using the old primary. Clients
-- take at most 1750 ms (see `_MAX_CHECK_AGE_S` in sentinel/monitor.py), and the rest is a margin
-- for clock drift.
local SENTINEL_WINDOW_MS = 2000

-- Return the server's replication ID, or nil if the server does not reveal it.
local function read_replication_id()
  local info = redis.pcall('INFO', 'replication')
  if type(info) ~= 'string' then
    return nil
  end
  local _, last = string.find(info, 'master_replid:', 1, true)
  return last and string.sub(info, last + 1, last + 40)
end

-- Split the value of the marker key into the replication ID, the Sentinel epoch, the grace period
-- in ms and the start in microseconds. Return nil if the value is missing or malformed.
local function parse_marker(marker)
  local replication_id, epoch, grace_ms, started_us =
    string.match(marker or '', '^(%x+):(%d*):(%d+):(%d+)$')
  return replication_id, epoch, tonumber(grace_ms), tonumber(started_us)
end

-- Return two delays in ms: the time until leases may be extended, and the time until locks may be
-- acquired. A delay of zero or less means that the operation is already allowed.
local function compute_delays(epoch, grace_ms, now_us, started_us)
  local age_ms = math.max(math.floor(now_us / 1000) - math.floor(started_us / 1000), 0)
  if epoch == '' then
    return 0, grace_ms - age_ms
  end
  return SENTINEL_WINDOW_MS - age_ms, SENTINEL_WINDOW_MS + grace_ms - age_ms
end
