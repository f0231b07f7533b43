-- record.lua for inspect.lua, which changes no lease.

-- include record_keys
-- include record_entries

-- Ignore errors, because the user or the server may allow only reads.
pcall(function()
  -- include record_recover
  -- include record_update
end)

return main(main_keys)
