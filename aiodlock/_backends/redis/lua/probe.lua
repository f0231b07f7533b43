-- Check that the Redis user may run every command that the other scripts need. This script changes
-- no data.
--
-- The client runs this check before its first acquisition. Otherwise, a client with missing
-- permissions could acquire a lock and then be unable to extend it, hand it off or release it.
--
-- KEYS[1]  an unused key in the same slot as the lock
-- ARGV[1]  the Pub/Sub channel on which the client receives notifications
--
-- Returns {""}, or {error message} if PUBLISH is denied. Any other denied command raises an error.

redis.call('TIME')
redis.call('EXISTS', KEYS[1])
redis.call('GET', KEYS[1])
redis.call('SET', KEYS[1], '', 'XX', 'GET')
redis.call('PTTL', KEYS[1])
redis.call('EXPIRE', KEYS[1], 12)
redis.call('PEXPIRE', KEYS[1], 12000)
redis.call('DEL', KEYS[1])
redis.call('ZADD', KEYS[1], 'XX', 0, '')
redis.call('ZREM', KEYS[1], '')
redis.call('ZSCORE', KEYS[1], '')
redis.call('ZRANK', KEYS[1], '')
redis.call('ZRANGE', KEYS[1], 0, 0)
redis.call('ZRANGEBYSCORE', KEYS[1], 0, 0)
redis.call('ZCARD', KEYS[1])

local publish_reply = redis.pcall('PUBLISH', ARGV[1], '')
return {type(publish_reply) == 'table' and publish_reply.err or ''}
