-- Remove one holder of a shared lock, without touching any other key.
--
-- Used instead of shared_release.lua while a cluster migrates the slot and rejects multi-key
-- scripts. Waiters are not notified; they find the free capacity at their next poll.
--
-- KEYS[1]  lock (zset)
-- ARGV[1]  owner token
--
-- Returns {1} if the holder was removed, else {0}.

return {redis.call('ZREM', KEYS[1], ARGV[1])}
