-- The part of record_recover.lua that writes a lock back from its entries, and removes those that
-- are no longer valid.
--
-- A DEL is undone too. The server's count of evictions cannot rule out an eviction, because it starts
-- again after a restart, a failover, a slot move or CONFIG RESETSTAT.

-- include parts/clock
-- include parts/extend_ttl

local function parse_entry(entry)
  local lease_value, lease_type, expires_at_ms = split_entry(entry)
  local owner, fencing_str = string.match(lease_value, '^(.*)/(%d+)$')
  local is_reader = lease_type == 'd' or (lease_type == 's' and string.sub(owner, -1) == 'r')
  return {
    entry = entry,
    owner = owner,
    fencing_str = fencing_str,
    fencing_token = tonumber(fencing_str),
    type = lease_type,
    expires_at_ms = expires_at_ms,
    max_holders = is_reader and math.huge or tonumber(string.match(owner, ':%d+s(%d+)$') or 1),
  }
end

local function write_lease(lease, ttl_ms)
  local ttl_str = string.format('%.0f', ttl_ms)
  if lease.type == 'e' then
    redis.call('SET', lock_key, lease.owner .. '/' .. lease.fencing_str, 'PX', ttl_str)
    return
  end
  redis.call('ZADD', lock_key, 'NX', string.format('%.0f', lease.expires_at_ms), lease.owner)
  redis.call('ZADD', grants_key, lease.fencing_str, lease.owner)
  if lease.type == 'd' then
    redis.call('ZADD', grants_key, 0, '+' .. lease.owner)
  end
  extend_ttl(lock_key, ttl_ms, ttl_str)
  extend_ttl(grants_key, ttl_ms, ttl_str)
end

local leases = {}
for n, entry in ipairs(find_entries(lock_prefix, '-1')) do
  leases[n] = parse_entry(entry)
end
-- The record can list a holder that was removed without it, as after a failover to outdated data.
-- A later grant that had no room for such a holder proves that it has left, so start at the newest.
table.sort(leases, function(first, second) return first.fencing_token > second.fencing_token end)

local _, now_ms = read_clock()
-- The two keys of a read-write lock or a semaphore are evicted separately.
local has_holders = redis.call('EXISTS', lock_key) == 1
local max_holders = math.huge
local holder_count = 0
-- A server that is out of memory rejects SET and ZADD, unless the script has already run a write
-- command.
redis.call('ZREM', record_key, '')
for _, lease in ipairs(leases) do
  local ttl_ms = lease.expires_at_ms - now_ms
  local is_held = ttl_ms > 0
  if is_held and has_holders then
    is_held = tonumber(redis.pcall('ZSCORE', lock_key, lease.owner))
  elseif is_held then
    max_holders = math.min(max_holders, lease.max_holders)
    is_held = holder_count < max_holders
  end
  if is_held then
    write_lease(lease, ttl_ms)
    holder_count = holder_count + 1
  else
    remove_entry(lease.entry)
  end
end
