-- Read what can explain why a lock's cooldown has ended early. Read-only.
--
-- KEYS:
--   alive_key  as in acquire.lua. Breaking a cooldown leaves a tombstone for its value there.
--
-- Returns {uptime in whole seconds, ms since a cooldown was last broken}. Either is nil if unknown.

local alive_key = KEYS[1]

-- include parts/clock
-- include parts/constants
-- include parts/read_info

local _, now_ms = read_clock()
local uptime_str = string.match(read_info('server'), '\nuptime_in_seconds:(%d+)')

-- Tombstones last longer than queue entries, so the newest ones come last.
local break_age_ms = false
local entries = redis.call('ZRANGE', alive_key, -100, -1, 'WITHSCORES')
for i = 1, #entries, 2 do
  if string.find(entries[i], '^!.*:0/%d+$') then
    break_age_ms = now_ms - (tonumber(entries[i + 1]) - TOMBSTONE_TTL_MS)
  end
end
return {uptime_str and tonumber(uptime_str) or false, break_age_ms}
