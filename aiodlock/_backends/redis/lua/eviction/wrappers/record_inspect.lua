-- record.lua for inspect.lua, which changes no lease.

-- include eviction/parts/record_keys
-- include eviction/parts/record_entries

local is_up_to_date = pcall(function()
  -- include eviction/parts/record_recover
  -- include eviction/parts/record_update
end)

local snapshot = main(main_keys)

-- If the user or the server allows only reads, list the holders of an evicted lock from the record.
local HOLDER_COUNT, LISTED_COUNT, HEADER_LENGTH = 2, 5, 7
if not is_up_to_date and snapshot[HOLDER_COUNT] == 0 and redis.call('PTTL', counter_key) == -1 then
  local now_ms = math.floor(snapshot[1] / 1000)
  for _, entry in ipairs(find_entries(lock_prefix, '200')) do
    local lease_value, lease_type, expires_at_ms = split_entry(entry)
    if expires_at_ms > now_ms then
      table.insert(snapshot, HEADER_LENGTH + 1, lease_value)
      table.insert(snapshot, HEADER_LENGTH + 2, expires_at_ms - now_ms)
      table.insert(snapshot, HEADER_LENGTH + 3, lease_type == 'd' and 1 or 0)
      snapshot[HOLDER_COUNT] = snapshot[HOLDER_COUNT] + 1
      snapshot[LISTED_COUNT] = snapshot[HOLDER_COUNT]
    end
  end
end
return snapshot
