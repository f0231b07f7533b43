-- Note that a lease is about to be force-released, so that its holder cannot restore it.
--
-- KEYS:
--   revoked_key  string
--   lock_key     as in acquire.lua or shared_acquire.lua
-- ARGV:
--   margin_str   how long to keep that note after the lock's key would have expired, in ms
--
-- Returns {1}.

local revoked_key, lock_key = KEYS[1], KEYS[2]
local margin_str = ARGV[1]

local ttl_ms = math.max(redis.call('PTTL', lock_key), 0) + tonumber(margin_str)
-- A server that is out of memory rejects SET, unless the script has already run a write command.
redis.call('DEL', revoked_key)
redis.call('SET', revoked_key, '', 'PX', string.format('%.0f', ttl_ms))
return {1}
