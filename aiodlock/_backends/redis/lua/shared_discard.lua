-- Remove one holder of a shared lock, without touching any other key.
--
-- While Redis Cluster moves the lock's hash slot to another node, it can reject scripts that use
-- several keys. The client then runs this script instead of shared_release.lua. Waiters are not
-- notified, so they learn of the release at their next poll.
--
-- KEYS[1]  lock (zset)
-- ARGV[1]  owner token
--
-- Returns {1} if the holder was removed, else {0}.

return {redis.call('ZREM', KEYS[1], ARGV[1])}
