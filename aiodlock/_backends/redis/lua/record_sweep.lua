-- Remove the expired entries from a hash slot's record of leases, or the whole record if it is no
-- longer valid (see record.lua).
--
-- KEYS:
--   record_key and counter_key, as in record.lua
--
-- Returns {1}.

local record_key, counter_key = KEYS[1], KEYS[2]

-- include clock
-- include record_purge

if redis.call('PTTL', counter_key) ~= -1 then
  redis.call('DEL', record_key)
  return {1}
end
local _, now_ms = read_clock()
purge_record(now_ms, '1000')  -- A longer script would block the server.
if redis.call('EXISTS', record_key) == 0 then
  -- include record_close
end
return {1}
