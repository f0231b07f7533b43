-- Remove a lease from its slot's record (see record.lua), without touching any other key.
--
-- While Redis Cluster moves a hash slot, the server can reject scripts that use several keys. A
-- client then ends its lease without the record, which must not bring the lease back afterward.
--
-- KEYS:
--   record_key  zset
-- ARGV:
--   lock_key  only the key's name is used
--   owner     the lease's owner token, or its whole value
--
-- Returns {1}.

local record_key = KEYS[1]
local lock_key, owner = ARGV[1], ARGV[2]

-- include record_entries

for _, entry in ipairs(find_entries(lock_prefix .. owner, '-1')) do
  remove_entry(entry)
end
return {1}
