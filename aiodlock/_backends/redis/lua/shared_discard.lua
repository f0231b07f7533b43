-- Remove one holder of a read-write lock or a semaphore, using only the lock key.
--
-- While Redis Cluster moves the lock's hash slot to another node, the server can reject scripts
-- that use several keys, such as shared_release.lua. If shared_release.lua is rejected, the client
-- runs this single-key script instead. This script does not notify waiters, so they learn of the
-- release at their next poll.
--
-- KEYS[1]  lock (zset)
-- ARGV[1]  owner token
--
-- Returns {1} if the holder was removed, else {0}.

return {redis.call('ZREM', KEYS[1], ARGV[1])}
