-- The including script must define `record_key`.

-- Remove up to `limit_str` expired entries of any lock from the record (see record_entries.lua). A
-- script removes up to 100 whenever it adds a lease, which bounds the record's size.
local function purge_record(now_ms, limit_str)
  local max = string.format('(!%016.0f', now_ms)
  local expired = redis.call('ZRANGE', record_key, '-', max, 'BYLEX', 'LIMIT', '0', limit_str)
  for _, index in ipairs(expired) do
    redis.call('ZREM', record_key, index, string.sub(index, 18))
  end
  return #expired
end
