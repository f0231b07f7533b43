-- Remove the expired entries from a hash slot's record of leases, or the whole record if it is no
-- longer valid (see record.lua).
--
-- KEYS:
--   record_key and counter_key, as in record.lua
--
-- Returns {a positive number} if the record was deleted or has more to remove, and otherwise {0}.

local record_key, counter_key = KEYS[1], KEYS[2]

-- include parts/clock
-- include eviction/parts/record_purge

if redis.call('PTTL', counter_key) ~= -1 then
  return {redis.call('DEL', record_key)}
end
local _, now_ms = read_clock()
local removed_count = purge_record(now_ms, '1000')  -- A longer script would block the server.
if redis.call('EXISTS', record_key) == 0 then
  -- include eviction/parts/record_close
  return {removed_count}
end
return {removed_count == 1000 and 1 or 0}
