-- Keep leases on a server that evicts keys with a TTL. On such a server, the client turns a script
-- into the function `main`, and runs this code in its place.
--
-- Each hash slot has a record of its leases (see record_entries.lua). It has no TTL, so the
-- `volatile-*` policies never evict it. Before `main`, an evicted lock is written back from the
-- record. After `main`, the record is brought up to date.
--
-- A client that does not use the record can acquire an evicted lock. Writing the lock back would
-- then hide the overlap from the first holder. So a record is valid only while the slot's fencing
-- counter has no TTL, because each grant by such a client gives the counter a TTL.
--
-- First of KEYS, for each lock:
--   lock_key, grants_key and counter_key, as in shared_acquire.lua, and record_key
-- Last two of ARGV:
--   lock_count
--   read_only_flag  1 if the Redis user may lack the permission to write, else 0
--
-- Returns the reply of `main`.

local all_keys = KEYS
local unpack = table.unpack or unpack  -- The name depends on the Lua version.
local read_only_flag = table.remove(ARGV)
local added_key_count = 4 * table.remove(ARGV)
local token = ARGV[1]

-- include clock
-- include record_entries

-- Write the lock back if it was evicted. Return whether the slot has a valid record.
local function recover(lock_key, grants_key, counter_key, record_key)
  if redis.call('EXISTS', record_key) == 0 then
    return false
  end
  if redis.call('PTTL', counter_key) ~= -1 then
    redis.call('DEL', record_key)
    return false
  end
  local value = redis.pcall('GET', lock_key)
  if type(value) == 'string' then
    return true
  end
  local _, now_ms = read_clock()
  remove_expired_entries(record_key, now_ms)
  -- The two keys of a read-write lock or a semaphore are evicted separately.
  if not value or redis.call('EXISTS', grants_key) == 0 then
    local entries = find_entries(record_key, format_lock(lock_key))
    if entries[1] then
      -- include record_write_back
    end
  end
  return true
end

local function is_argument(text)
  for _, argument in ipairs(ARGV) do
    if argument == text then
      return true
    end
  end
  return false
end

-- Return the lock's only holder, or `token` if it has several. If the request names that holder,
-- also return its lease and expiry time. Any other holder may be a client that does not use the
-- record, and would not remove its entry. A waiter is therefore recorded when it claims a hand-off.
local function read_holder(lock_key, grants_key)
  local value = redis.pcall('GET', lock_key)
  if type(value) == 'string' then
    local owner = string.match(value, '^([^/]+)/%d+$')
    if owner and (is_argument(owner) or is_argument(value)) then
      local _, now_ms = read_clock()
      return owner, value, now_ms + redis.call('PTTL', lock_key)
    end
    return owner
  end
  local members = value and redis.pcall('ZRANGE', lock_key, 0, 1)
  if not members or not members[1] then
    return nil
  end
  if not members[2] and members[1] ~= token then
    return members[1]
  end
  local expires_at_ms = tonumber(redis.call('ZSCORE', lock_key, token))
  local fencing_token = expires_at_ms and tonumber(redis.pcall('ZSCORE', grants_key, token))
  if not fencing_token then
    return token, nil, nil, members[2]
  end
  local lease = string.format('%s/%.0f', token, fencing_token)
  if string.sub(token, -1) == 'w' and redis.call('ZSCORE', grants_key, '+' .. token) then
    lease = lease .. '+'
  end
  return token, lease, expires_at_ms, members[2]
end

local function update(had_record, lock_key, grants_key, counter_key, record_key)
  local holder, lease, expires_at_ms, has_others = read_holder(lock_key, grants_key)
  local lock_prefix = format_lock(lock_key)
  if had_record then
    local holder_prefix = holder and lock_prefix .. holder .. '/'
    for _, entry in ipairs(find_entries(record_key, has_others and holder_prefix or lock_prefix)) do
      local is_holder = holder and string.sub(entry, 1, #holder_prefix) == holder_prefix
      if lease or has_others or not is_holder then
        remove_entry(record_key, entry)
      end
    end
  end
  if lease then
    add_entry(record_key, lock_prefix, lease, expires_at_ms)
  elseif not had_record then
    return
  end

  -- include fencing_counter
  local has_record = lease or redis.call('EXISTS', record_key) == 1
  if has_record and had_record and redis.call('PTTL', counter_key) == -1 then
    return
  end
  local counter = read_counter()
  if counter and has_record then
    redis.call('SET', counter_key, string.format('%.0f', counter))
  elseif counter then
    write_counter(string.format('%.0f', counter))
  end
end

local function run(step, ...)
  if read_only_flag == '1' then
    return select(2, pcall(step, ...))
  end
  return step(...)
end

local had_records = {}
for n = 1, added_key_count, 4 do
  had_records[n] = run(recover, unpack(all_keys, n, n + 3))
end
local reply = main({unpack(all_keys, added_key_count + 1)})
for n = 1, added_key_count, 4 do
  run(update, had_records[n], unpack(all_keys, n, n + 3))
end
return reply
