-- Functions for a hash slot's record of leases (see record.lua). This file is not a standalone
-- script: other scripts include it.
--
-- The record is a zset whose scores are all 0, so it is sorted by text. A lease has two members:
--   "<length of the lock key>:<lock key><lease> <expiry time>"  the entry, which is found by lock
--   "!<expiry time><entry>"                                     an index by expiry time
-- <lease> is "<owner token>/<fencing token>", followed by "+" for a downgraded writer. The expiry
-- time is in ms, and has 16 digits.

local function format_lock(lock_key)
  return #lock_key .. ':' .. lock_key
end

local function find_entries(record_key, prefix)
  return redis.call('ZRANGE', record_key, '[' .. prefix, '(' .. prefix .. '~', 'BYLEX')
end

local function remove_entry(record_key, entry)
  redis.call('ZREM', record_key, entry, '!' .. string.sub(entry, -16) .. entry)
end

local function add_entry(record_key, lock_prefix, lease, expires_at_ms)
  local expiry_str = string.format('%016.0f', expires_at_ms)
  local entry = lock_prefix .. lease .. ' ' .. expiry_str
  local index = '!' .. expiry_str .. entry
  if type(redis.pcall('ZADD', record_key, '0', entry, '0', index)) == 'table' then
    -- A server that is out of memory rejects ZADD, unless the script has already run a write command.
    remove_entry(record_key, entry)
    redis.call('ZADD', record_key, '0', entry, '0', index)
  end
end

-- A call that can add a lease first removes up to 10 expired ones, which bounds the record's size.
local function remove_expired_entries(record_key, now_ms)
  local max_index = string.format('(!%016.0f', now_ms)
  for _, index in ipairs(redis.call('ZRANGE', record_key, '-', max_index, 'BYLEX', 'LIMIT', 0, 10)) do
    remove_entry(record_key, string.sub(index, 18))
  end
end
