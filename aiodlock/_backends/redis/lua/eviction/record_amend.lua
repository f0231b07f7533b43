-- Extend or remove a lease in its slot's record (see record.lua), without touching any other key.
--
-- While Redis Cluster moves a hash slot, the server can reject scripts that use several keys. A
-- client then runs this script, and extends or ends its lease without the record.
--
-- KEYS:
--   record_key  zset
-- ARGV:
--   lock_key    only the key's name is used
--   owner       the lease's owner token, or its whole value
--   ttl_str     the TTL of the extension in ms, or 0 to remove the lease
--
-- Returns {1}.

local record_key = KEYS[1]
local lock_key, owner, ttl_str = ARGV[1], ARGV[2], ARGV[3]

-- include parts/clock
-- include eviction/parts/record_entries

local _, now_ms = read_clock()
for _, entry in ipairs(find_entries(lock_prefix .. owner, '-1')) do
  local lease_value, lease_type, expires_at_ms = split_entry(entry)
  if ttl_str == '0' then
    remove_entry(entry)
  elseif now_ms < expires_at_ms and expires_at_ms < now_ms + ttl_str then
    redis.call('ZREM', record_key, '')  -- A full server accepts ZADD only after another write.
    add_entry(lease_value, lease_type, now_ms + ttl_str)
    remove_entry(entry)
  end
end
return {1}
