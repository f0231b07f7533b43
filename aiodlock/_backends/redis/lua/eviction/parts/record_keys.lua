-- Separate the keys of record.lua from those of `main`.

local lock_key, grants_key, counter_key, record_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local all_keys = KEYS
local main_keys = {(table.unpack or unpack)(all_keys, 5)}  -- The name depends on the Lua version.
