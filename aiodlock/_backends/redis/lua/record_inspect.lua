-- record.lua for inspect.lua, which changes no lease.

local lock_key, grants_key, counter_key, record_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]

-- include record_entries

-- Ignore errors, because the user or the server may allow only reads.
pcall(function()
  -- include record_recover
  -- include record_update
end)

return main({(table.unpack or unpack)(KEYS, 5)})
