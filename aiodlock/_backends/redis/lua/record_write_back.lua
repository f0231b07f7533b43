-- The part of record.lua that writes a lock back from its `entries`, and removes those that are no
-- longer valid. `value` is false if the lock key is missing. Otherwise, only the grants key is.
-- This file is not a standalone script.

-- include extend_ttl
-- include read_info

-- Return whether a key that was written at `time_us` cannot have been evicted, and so was deleted on
-- purpose. The count of evictions covers only this process, and only while it is the key's primary.
local function is_eviction_ruled_out(time_us)
  if not string.find(read_info('stats'), '\nevicted_keys:0\r', 1, true) then
    return false
  end
  local server_info = read_info('server')
  local now_s = tonumber(string.match(server_info, '\nserver_time_usec:(%d+)%d%d%d%d%d%d'))
  local uptime_s = tonumber(string.match(server_info, '\nuptime_in_seconds:(%d+)'))
  return now_s and uptime_s and time_us >= (now_s - uptime_s) * 1000000
    and string.find(server_info, '_mode:standalone', 1, true)
    and string.find(read_info('replication'), '\nsecond_repl_offset:-1', 1, true)
end

local leases = {}
for n, entry in ipairs(entries) do
  local owner, fencing_str, downgrade_mark, expiry_str =
    string.match(entry, '^([^/]+)/(%d+)(%+?) 0*(%d+)$', #format_lock(lock_key) + 1)
  local kind, permits = string.match(owner, ':%d+([rws])(%d*)$')
  local is_reader = kind == 'r' or downgrade_mark == '+'
  leases[n] = {
    entry = entry,
    owner = owner,
    fencing_str = fencing_str,
    fencing_token = tonumber(fencing_str),
    expiry_str = expiry_str,
    is_shared = kind ~= nil,
    is_downgraded = downgrade_mark == '+',
    max_holders = is_reader and math.huge or tonumber(permits or '') or 1,
  }
end

local function write_lease(lease, ttl_ms)
  local ttl_str = string.format('%.0f', ttl_ms)
  -- A server that is out of memory rejects SET and ZADD, unless the script has already run a write
  -- command.
  redis.call('ZREM', record_key, '')
  if not lease.is_shared then
    redis.call('SET', lock_key, lease.owner .. '/' .. lease.fencing_str, 'PX', ttl_str)
    return
  end
  redis.call('ZADD', lock_key, 'NX', lease.expiry_str, lease.owner)
  redis.call('ZADD', grants_key, lease.fencing_str, lease.owner)
  if lease.is_downgraded then
    redis.call('ZADD', grants_key, 0, '+' .. lease.owner)
  end
  extend_ttl(lock_key, ttl_ms, ttl_str)
  extend_ttl(grants_key, ttl_ms, ttl_str)
end

-- The record can list a holder that was removed without it, as after a failover to outdated data.
-- A later grant that had no room for such a holder proves that it has left, so start at the newest.
table.sort(leases, function(first, second) return first.fencing_token > second.fencing_token end)
local was_deleted = is_eviction_ruled_out(leases[#leases].fencing_token)
local max_holders = math.huge
local holder_count = 0
for _, lease in ipairs(leases) do
  local ttl_ms = lease.expiry_str - now_ms
  local is_held = ttl_ms > 0 and not was_deleted
  if is_held and value then
    is_held = tonumber(redis.pcall('ZSCORE', lock_key, lease.owner))
  elseif is_held then
    max_holders = math.min(max_holders, lease.max_holders)
    is_held = holder_count < max_holders
  end
  if is_held then
    write_lease(lease, ttl_ms)
    holder_count = holder_count + 1
  else
    remove_entry(record_key, lease.entry)
  end
end
