-- Functions for the scripts that add waiters to the queue. The including script must define
-- `queue_key` and `alive_key`.

-- Add a waiter to the back of the queue, even if the server's clock was set back.
local function enqueue(waiter, now_us)
  local max_score = tonumber(redis.call('ZRANGE', queue_key, -1, -1, 'WITHSCORES')[2] or 0)
  redis.call('ZADD', queue_key, string.format('%.0f', math.max(max_score + 1, now_us)), waiter)
end

-- The `alive` set stores each waiter's expiry time, and must not grow forever. Check up to 50 of
-- its expired entries, and remove the ones that are not in the queue. Such entries are old
-- tombstones (markers of released acquisitions), or are left over from a queue that Redis evicted.
-- An expired waiter that is still in the queue may just be slow, so that waiter is not removed
-- until it reaches the front of the queue.
local function purge_stale_entries(now_ms)
  local expired = redis.call('ZRANGEBYSCORE', alive_key, '-inf', now_ms, 'LIMIT', 0, 50)
  for _, member in ipairs(expired) do
    if not redis.call('ZSCORE', queue_key, member) then
      redis.call('ZREM', alive_key, member)
    end
  end
end
