-- Acquire an exclusive lock. If the lock is not available, add the caller to the queue of waiters,
-- or keep the caller's existing queue entry from expiring. The client can safely send the same
-- request again, for example after a lost reply.
--
-- KEYS[1]  lock (string): "<owner token>/<fencing token>"
-- KEYS[2]  fence (string): the fencing counter of the lock's hash slot; see fencing_counter.lua
-- KEYS[3]  queue (zset): owner tokens of the waiters, scored by arrival time in microseconds
-- KEYS[4]  alive (zset): owner tokens of the waiters, scored by the time in ms at which they expire
--          unless they poll again. Also holds tombstones. A tombstone, "!<owner token>", marks an
--          acquisition as released, so that an acquire request that arrives late is rejected.
-- ARGV[1]  owner token: "<label>:<client ID>:<number>"
-- ARGV[2]  lock TTL in ms
-- ARGV[3]  TTL of the caller's queue entry in ms, or 0 to not join the queue
-- ARGV[4]  channel prefix, as described in publish.lua
--
-- Returns:
--   {1, fencing token, remaining ms, 1 if the caller already held the lock else 0}
--       Acquired.
--   {0, lock value, its remaining ms (-1 if no TTL), queue position, number of waiters}
--       Not acquired. The position is 0 for the first waiter and -1 if the caller is not queued.
--   {0, "", -2, queue position, number of waiters}
--       Not acquired. The lock is free, but the script reached its limit on removing expired
--       waiters from the queue. The caller should poll again.
--   {-1}
--       The acquisition was already released (it has a tombstone).
--   WRONGTYPE error
--       The name is in use as a read-write lock or a semaphore, or the fencing counter is invalid.

-- include fencing_counter

-- Fast path: the lock is free, no one is waiting, and there are no tombstones (markers of released
-- acquisitions) to check.
if redis.call('EXISTS', KEYS[1], KEYS[3], KEYS[4]) == 0 then
  local last_fencing_token = read_counter()
  if not last_fencing_token then
    return invalid_counter_error()
  end
  local time = redis.call('TIME')
  local fencing_token = math.max(last_fencing_token + 1, time[1] * 1000000 + time[2])
  local fencing_str = string.format('%.0f', fencing_token)
  write_counter(fencing_str)
  redis.call('SET', KEYS[1], ARGV[1] .. '/' .. fencing_str, 'PX', ARGV[2])
  return {1, fencing_token, tonumber(ARGV[2]), 0}
end

local token, ttl_ms, waiter_ttl_ms = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])

if redis.call('ZSCORE', KEYS[4], '!' .. token) then
  return {-1}
end

local value = redis.call('GET', KEYS[1])

-- The caller may already hold the lock: the previous holder handed the lock off to the caller, or
-- the reply to an earlier request was lost. In that case, report success and set the full TTL.
if value and string.sub(value, 1, #token + 1) == token .. '/' then
  redis.call('ZREM', KEYS[3], token)
  redis.call('ZREM', KEYS[4], token)
  local remaining_ms = redis.call('PTTL', KEYS[1])
  if remaining_ms < ttl_ms then
    redis.call('PEXPIRE', KEYS[1], ARGV[2])
    remaining_ms = ttl_ms
  end
  return {1, tonumber(string.sub(value, #token + 2)), remaining_ms, 1}
end

local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now_ms = math.floor(now_us / 1000)

-- Reading a key of the wrong Redis type ends the script with an error, and Redis does not undo
-- earlier writes. Read every key before writing any, so that such an error cannot leave a partial
-- update.
local queue_score = redis.call('ZSCORE', KEYS[3], token)
local last_fencing_token = read_counter()
if not last_fencing_token then
  return invalid_counter_error()
end

local function next_fencing_token()
  last_fencing_token = math.max(last_fencing_token + 1, now_us)
  local fencing_str = string.format('%.0f', last_fencing_token)
  write_counter(fencing_str)
  return fencing_str
end

local function set_waiter_deadline(member, deadline_ms)
  redis.call('ZADD', KEYS[4], string.format('%.0f', deadline_ms), member)
end

-- Return the first waiter that has not expired, and that waiter's deadline in ms. Remove any
-- expired waiters from the front of the queue. A long script would block the server, so stop after
-- 50 removals and return the next waiter, whether or not that waiter has expired.
--
-- A queue entry lasts at most 6000 ms. Its deadline can be further away than that if the server's
-- clock was set back, or missing if Redis evicted the key that stores the deadlines (KEYS[4]). In
-- both cases, reset the deadline to 6000 ms from now.
local function first_live_waiter()
  for n = 0, 50 do
    local head = redis.call('ZRANGE', KEYS[3], 0, 0)[1]
    if not head then
      return nil
    end
    local deadline_ms = tonumber(redis.call('ZSCORE', KEYS[4], head) or now_ms + 6001)
    if deadline_ms > now_ms + 6000 then
      deadline_ms = now_ms + 6000
      set_waiter_deadline(head, deadline_ms)
    end
    if deadline_ms > now_ms or n == 50 then
      return head, deadline_ms
    end
    redis.call('ZREM', KEYS[3], head)
    redis.call('ZREM', KEYS[4], head)
  end
end

-- The `alive` set stores each waiter's expiry time, and must not grow forever. Check up to 50 of
-- its expired entries, and remove the ones that are not in the queue. Such entries are old
-- tombstones (markers of released acquisitions), or are left over from a queue that Redis evicted.
-- An expired waiter that is still in the queue may just be slow, so that waiter is not removed
-- until it reaches the front of the queue.
local function purge_stale_entries()
  for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[4], '-inf', now_ms, 'LIMIT', 0, 50)) do
    if not redis.call('ZSCORE', KEYS[3], member) then
      redis.call('ZREM', KEYS[4], member)
    end
  end
end

-- The `alive` key must outlast the queue entries whose deadlines it stores. An entry lasts at most
-- 6000 ms, so give the key a TTL of twice that, 12000 ms. If the key already has a longer TTL, keep
-- the longer one, because the key may also hold tombstones (markers of released acquisitions) that
-- must not expire early.
local function extend_alive_ttl()
  if redis.call('PTTL', KEYS[4]) < 12000 then
    redis.call('PEXPIRE', KEYS[4], 12000)
  end
end

-- Renew the caller's queue entry before removing expired waiters. Otherwise, a caller that polled
-- late could be removed and lose its place in the queue.
if waiter_ttl_ms > 0 then
  set_waiter_deadline(token, now_ms + waiter_ttl_ms)
end
local head, head_deadline_ms = first_live_waiter()
purge_stale_entries()

-- include publish
-- include truncate

if not value and head and head_deadline_ms <= now_ms then
  value = ''
end
if not value then
  if not head or head == token then
    redis.call('ZREM', KEYS[3], token)
    redis.call('ZREM', KEYS[4], token)
    local fencing_str = next_fencing_token()
    redis.call('SET', KEYS[1], token .. '/' .. fencing_str, 'PX', ARGV[2])
    return {1, tonumber(fencing_str), ttl_ms, 0}
  end
  if string.match(head, ':%d+[rws]%d*$') then
    redis.call('ZREM', KEYS[4], token)
    extend_alive_ttl()
    return redis.error_reply('WRONGTYPE The key holds a different type of lock')
  end
  -- The lock is free, but another waiter is first in the queue. Hand the lock off to that waiter.
  value = head .. '/' .. next_fencing_token()
  redis.call('SET', KEYS[1], value, 'PX', head_deadline_ms - now_ms)
  redis.call('ZREM', KEYS[3], head)
  redis.call('ZREM', KEYS[4], head)
  publish(ARGV[4], head)
end

if waiter_ttl_ms > 0 then
  if not queue_score then
    local max_score = tonumber(redis.call('ZRANGE', KEYS[3], -1, -1, 'WITHSCORES')[2] or 0)
    redis.call('ZADD', KEYS[3], string.format('%.0f', math.max(max_score + 1, now_us)), token)
  end
  redis.call('EXPIRE', KEYS[3], 12)
end
extend_alive_ttl()

return {
  0,
  truncate(value),
  redis.call('PTTL', KEYS[1]),
  redis.call('ZRANK', KEYS[3], token) or -1,
  redis.call('ZCARD', KEYS[3]),
}
