-- record.lua for extend.lua, with a fast path for a lease that is already recorded. To keep a large
-- batch short, it has other keys.
--
-- KEYS:
--   The key of the first lock, by which a proxy routes the request.
--   For each lock, counter_key and record_key.
--   The keys of `main`, which end with the key of each lock.

local keys = KEYS
local lock_count = math.floor((#keys - 1) / 3)  -- This ignores the key of `failover_grace`.
local grants_key  -- Without it, only an exclusive lock is written back.
local updates = {}

for n = 1, lock_count do
  local lock_key = KEYS[#keys - lock_count + n]
  local counter_key, record_key = KEYS[2 * n], KEYS[2 * n + 1]
  local lease_value = ARGV[n + 1]

  -- include eviction/parts/record_entries
  -- include eviction/parts/record_recover

  updates[n] = function(is_extended, remaining_ms, now_ms)
    if is_extended and is_exclusive then
      if add_entry(lease_value, 'e', now_ms + remaining_ms) ~= first_entry then
        remove_entry(first_entry)
      end
      return
    end
    if first_entry and not is_exclusive and not is_extended then
      return  -- These are the entries of a shared lock, which this script did not write back.
    end
    -- include eviction/parts/record_update
  end
end

local reply = main({(table.unpack or unpack)(keys, 2 * lock_count + 2)})

-- include parts/clock

local _, now_ms = read_clock()
if updates[1] then
  -- A full server accepts ZADD only after another write.
  local record_key = KEYS[3]
  redis.call('ZREM', record_key, '')
end
for n, update in ipairs(updates) do
  update(reply[2 * n - 1] == 1, reply[2 * n], now_ms)
end
return reply
