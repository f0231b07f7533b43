-- The part of record.lua that comes after `main`: bring the lock's entries up to date.
--
-- Only a lease that the request names is recorded. Any other holder may be a client that does not
-- use the record, and would not remove its entry. A waiter is recorded when it claims its hand-off.

local arguments = ARGV

-- include parts/clock

local function is_argument(text)
  for _, argument in ipairs(arguments) do
    if argument == text then
      return true
    end
  end
  return false
end

local caller = arguments[1]  -- In a script for a shared lock, this is the owner token.
local holder, has_several_holders
local lease_value, lease_type, expires_at_ms  -- These describe the lease that the request names.
local _, now_ms = read_clock()

local value = redis.pcall('GET', lock_key)
if type(value) == 'string' then
  holder = string.match(value, '^([^/]+)/%d+$')
  if holder and (is_argument(value) or is_argument(holder)) then
    lease_value = value
    lease_type = 'e'
    expires_at_ms = now_ms + redis.call('PTTL', lock_key)
  end
elseif value then
  local holders = redis.pcall('ZRANGE', lock_key, 0, 1)
  holder = holders[1]
  has_several_holders = holders[2] ~= nil
  expires_at_ms = tonumber(redis.pcall('ZSCORE', lock_key, caller))
  local fencing_token = expires_at_ms and tonumber(redis.pcall('ZSCORE', grants_key, caller))
  if fencing_token then
    lease_value = string.format('%s/%.0f', caller, fencing_token)
    lease_type = redis.call('ZSCORE', grants_key, '+' .. caller) and 'd' or 's'
  end
end

local new_entry
if lease_value then
  -- A server that is out of memory rejects ZADD, unless the script has already run a write command.
  redis.call('ZREM', record_key, '')
  new_entry = add_entry(lease_value, lease_type, expires_at_ms)
  -- include eviction/parts/record_purge
  purge_record(now_ms, '100')
end

-- Checking every holder of a large semaphore would block the server, so check only the caller.
local prefix = has_several_holders and lock_prefix .. caller .. '/' or lock_prefix
for _, entry in ipairs(first_entry and find_entries(prefix, '-1') or {}) do
  local is_unchanged = holder and not lease_value and is_entry_of(entry, holder)
  if entry ~= new_entry and not is_unchanged then
    remove_entry(entry)
  end
end

if has_record or lease_value then
  local is_record_empty = redis.call('EXISTS', record_key) == 0
  local is_counter_kept = redis.call('PTTL', counter_key) == -1
  if is_record_empty and is_counter_kept then
    redis.call('ZREM', record_key, '')  -- As above.
    -- include eviction/parts/record_close
  elseif not is_record_empty and not is_counter_kept then
    -- The counter is missing after a restore on an empty server. One of another type is left alone.
    local counter = redis.pcall('GET', counter_key) or '0'
    if type(counter) == 'string' then
      redis.call('SET', counter_key, counter)
    end
  end
end
