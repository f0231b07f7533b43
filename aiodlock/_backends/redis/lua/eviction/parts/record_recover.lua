-- The part of record.lua that comes before `main`: write the lock back if it was evicted.
--
-- The including script can use `has_record`, which is true if the slot has a valid record, the
-- lock's `first_entry` and `second_entry`, which may be nil, and `is_exclusive`, which is true if its
-- only entry is that of an exclusive lock.

local has_record = redis.call('PTTL', counter_key) == -1
local first_entry, second_entry, is_exclusive
if has_record then
  local function read_entries()
    local entries = find_entries(lock_prefix, '2')
    first_entry, second_entry = entries[1], entries[2]
    is_exclusive = first_entry and not second_entry and string.sub(first_entry, -17, -17) == 'e'
  end

  read_entries()
  local is_intact = true
  if is_exclusive then
    is_intact = redis.call('EXISTS', lock_key) == 1
  elseif first_entry and grants_key then
    is_intact = redis.call('EXISTS', lock_key, grants_key) == 2
  end
  if not is_intact then
    -- include eviction/parts/record_write_back
    read_entries()
  end
elseif redis.call('EXISTS', record_key) == 1 then
  redis.call('DEL', record_key)
end
