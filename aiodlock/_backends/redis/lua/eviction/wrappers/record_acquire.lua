-- record.lua for acquire.lua and shared_acquire.lua, with a fast path for a free lock.

local token, downgrade_flag = ARGV[1], ARGV[5]

-- include eviction/parts/record_keys
-- include eviction/parts/record_entries
-- include eviction/parts/record_recover
-- include parts/clock

local _, now_ms = read_clock()
if has_record then
  -- This comes before `main`, because expired entries may be what has filled the server.
  -- include eviction/parts/record_purge
  purge_record(now_ms, '100')
end

local reply = main(main_keys)

local is_new_lease = reply[1] == 1 and reply[4] == 0
if is_new_lease and not first_entry and not downgrade_flag then
  local fencing_str = string.format('%.0f', reply[2])
  local is_shared = string.find(token, '[rws]%d*$', -11)
  add_entry(token .. '/' .. fencing_str, is_shared and 's' or 'e', now_ms + reply[3])
  -- A read-write lock or a semaphore may have admitted other waiters after the caller.
  redis.call('SET', counter_key, is_shared and redis.call('GET', counter_key) or fencing_str)
  return reply
end

-- include eviction/parts/record_update

return reply
