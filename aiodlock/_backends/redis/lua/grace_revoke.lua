-- Record that a lease is about to be force-released, so that its holder cannot restore it.
--
-- KEYS:
--   revoked_key  string
-- ARGV:
--   ttl_ms       must be longer than any lease
--
-- Returns {1}.

local revoked_key = KEYS[1]
local ttl_ms = ARGV[1]

redis.call('SET', revoked_key, '', 'PX', ttl_ms)
return {1}
