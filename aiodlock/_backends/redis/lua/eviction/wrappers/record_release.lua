-- record.lua for release.lua and shared_release.lua, with a fast path for a lock's only holder.

local token, mode = ARGV[1], ARGV[2]

-- include eviction/parts/record_keys
-- include eviction/parts/record_entries
-- include eviction/parts/record_recover

local reply = main(main_keys)

if mode ~= 'r' and first_entry and not second_entry and is_entry_of(first_entry, token) then
  remove_entry(first_entry)
  local has_left_lock_free = reply[2] == false
  if redis.call('EXISTS', record_key) == 0 then
    -- include eviction/parts/record_close
  elseif not has_left_lock_free and redis.call('PTTL', counter_key) ~= -1 then
    redis.call('SET', counter_key, redis.call('GET', counter_key))
  end
  return reply
end

-- include eviction/parts/record_update

return reply
