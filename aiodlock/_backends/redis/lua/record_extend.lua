-- record.lua for extend.lua. KEYS starts with the four added keys of each lock.

local keys = KEYS
-- Each lock has one more key for `main`, and `failover_grace` adds one for the whole call.
local added_key_count = 4 * math.floor(#keys / 5)
local updates = {}

for n = 1, added_key_count, 4 do
  local lock_key, grants_key = KEYS[n], KEYS[n + 1]
  local counter_key, record_key = KEYS[n + 2], KEYS[n + 3]

  -- include record_entries
  -- include record_recover

  table.insert(updates, function()
    -- include record_update
  end)
end

local reply = main({(table.unpack or unpack)(keys, added_key_count + 1)})

for _, update in ipairs(updates) do
  update()
end
return reply
