-- Functions for one lock's entries in the record of leases (see record.lua). The including script
-- must define `lock_key` and `record_key`.
--
-- The record is a zset whose scores are all 0, so it is sorted by text. A lease has two members:
--   "<length of the lock key>:<lock key><owner token>/<fencing token><type><expiry time>"
--       The entry. <type> is "e" for an exclusive lock, "d" for a downgraded writer, and "s" for any
--       other shared lock. The expiry time is in ms, and has 16 digits.
--   "!<expiry time><entry>"
--       An index by expiry time.

local lock_prefix = string.format('%d:', #lock_key) .. lock_key

-- Return up to `limit_str` entries that start with `prefix`, or all of them for '-1'.
local function find_entries(prefix, limit_str)
  local min, max = '[' .. prefix, '(' .. prefix .. '~'
  return redis.call('ZRANGE', record_key, min, max, 'BYLEX', 'LIMIT', '0', limit_str)
end

-- Return the lease's value, its type and its expiry time.
local function split_entry(entry)
  local lease_value = string.sub(entry, #lock_prefix + 1, -18)
  return lease_value, string.sub(entry, -17, -17), tonumber(string.sub(entry, -16))
end

local function is_entry_of(entry, owner)
  return string.sub(entry, #lock_prefix + 1, #lock_prefix + #owner + 1) == owner .. '/'
end

local function remove_entry(entry)
  redis.call('ZREM', record_key, entry, '!' .. string.sub(entry, -16) .. entry)
end

-- Return the new entry. Add it before removing the one that it replaces, because a script cannot use
-- a key that it has deleted while the key's slot is moving.
local function add_entry(lease_value, lease_type, expires_at_ms)
  local expiry_str = string.format('%016.0f', expires_at_ms)
  local entry = lock_prefix .. lease_value .. lease_type .. expiry_str
  redis.call('ZADD', record_key, '0', entry, '0', '!' .. expiry_str .. entry)
  return entry
end
