-- Remove one holder of a read-write lock or a semaphore, using only the lock key.
--
-- While Redis Cluster moves the lock's hash slot to another node, the server can reject scripts
-- that use several keys, such as shared_release.lua. If shared_release.lua is rejected, the client
-- runs this single-key script instead. This script does not notify waiters, so they learn of the
-- release at their next poll.
--
-- KEYS:
--   lock_key  zset
-- ARGV:
--   token     owner token
--
-- Returns {1} if the holder was removed, else {0}.

local lock_key = KEYS[1]
local token = ARGV[1]

return {redis.call('ZREM', lock_key, token)}
