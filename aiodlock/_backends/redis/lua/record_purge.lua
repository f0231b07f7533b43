-- Remove up to 10 expired entries of any lock from the record. A script does this whenever it adds a
-- lease, which bounds the record's size. This file is not a standalone script. The including script
-- must include record_entries.lua, and define `now_ms`.

local max_index = string.format('(!%016.0f', now_ms)
for _, index in ipairs(redis.call('ZRANGE', record_key, '-', max_index, 'BYLEX', 'LIMIT', '0', '10')) do
  remove_entry(string.sub(index, 18))
end
