-- Cache the result of a `once` call, release the lock, and wake the waiters.
--
-- The script deletes the queue of waiters, so that no waiter is handed the lock and computes the
-- result again. Some waiters may want the lock itself and not the result of `once`. Those waiters
-- rejoin the queue at their next poll.
--
-- KEYS:
--   lock_key        string
--   queue_key       zset
--   result_key      string
-- ARGV:
--   lease_value     "<owner token>/<fencing token>"
--   result          starts with "<fencing token>/", which is unique to this run
--   result_ttl_ms   how long to cache the result
--   channel_prefix  as described in publish.lua
--
-- Returns:
--   {1, nil}                The result was stored, by this call or by an earlier attempt.
--   {0, lock value or nil}  The caller does not hold the lock. Nothing was changed.

local lock_key, queue_key, result_key = KEYS[1], KEYS[2], KEYS[3]
local lease_value, result, result_ttl_ms, channel_prefix = ARGV[1], ARGV[2], ARGV[3], ARGV[4]

-- include parts/truncate

local value = redis.call('GET', lock_key)
if value ~= lease_value then
  if redis.call('GET', result_key) == result then
    return {1, false}
  end
  return {0, truncate(value)}
end

-- include parts/publish

-- A long script would block the server, so wake only the first 300 waiters (indexes 0 to 299). The
-- other waiters find the result at their next poll. Waiters poll at least every 2 s.
local waiters = redis.call('ZRANGE', queue_key, 0, 299)
redis.call('SET', result_key, result, 'PX', result_ttl_ms)
redis.call('DEL', lock_key, queue_key)
for _, waiter in ipairs(waiters) do
  publish(channel_prefix, waiter)
end
return {1, false}
