-- The part of record.lua that comes before `main`: write the lock back if it was evicted. This file
-- is not a standalone script.
--
-- The including script can use `has_record`, which is true if the slot has a valid record, and the
-- lock's `first_entry` and `second_entry`, which may be nil.

local has_record = redis.call('PTTL', counter_key) == -1
local first_entry, second_entry
if has_record then
  local entries = find_entries(lock_prefix, '2')
  local is_intact = true
  if entries[1] and string.sub(entries[1], -17, -17) == 'e' then
    is_intact = redis.call('EXISTS', lock_key) == 1
  elseif entries[1] then
    is_intact = redis.call('EXISTS', lock_key, grants_key) == 2
  end
  if not is_intact then
    -- include record_write_back
    entries = find_entries(lock_prefix, '2')
  end
  first_entry, second_entry = entries[1], entries[2]
elseif redis.call('EXISTS', record_key) == 1 then
  redis.call('DEL', record_key)
end
