-- Acquire a read-write lock or a semaphore. If the lock is not available, add the caller to the
-- queue of waiters, or keep the caller's existing queue entry from expiring. The client can safely
-- send the same request again, for example after a lost reply.
--
-- Each owner token ends in a suffix that sets a limit on the number of simultaneous holders.
-- The limit is 1 for "w" (a writer) and N for "s<N>" (a semaphore with N permits). The suffix "r"
-- (a reader) sets no limit. The caller gets the lock only if the number of holders, including the
-- caller, stays within the caller's limit and the limit of every current holder.
--
-- KEYS[1]     lock (zset): owner tokens of the holders, scored by expiry time in ms
-- KEYS[2..4]  fence, queue and alive, as in acquire.lua
-- KEYS[5]     grants (zset): owner tokens of the holders, scored by fencing token. An extra member
--             "+<owner token>" marks a writer that was downgraded to a reader.
-- ARGV[1]     owner token
-- ARGV[2]     lease TTL in ms
-- ARGV[3]     waiter TTL in ms, or 0 to not join the queue
-- ARGV[4]     channel prefix
-- ARGV[5]     optional: "r" if the caller is a writer that was downgraded to a reader
--
-- Returns:
--   {1, fencing token, remaining ms, 1 if the caller already held the lock else 0}
--       Acquired.
--   {0, "<owner token>/<fencing token>", remaining ms, queue position, number of waiters}
--       Not acquired. The tokens and the remaining time are those of the holder that expires first.
--       The position is 0 for the first waiter and -1 if the caller is not queued.
--   {0, "", -2, queue position, number of waiters}
--       Not acquired yet. There were too many waiters or expired holders to process in one call, so
--       the script stopped early. Poll again.
--   {-1}
--       The request arrived late: this owner token has already been marked as released.
--   WRONGTYPE error
--       The name is in use as another type of lock, its key holds other data, or the fencing
--       counter is invalid.

-- include fencing_counter
-- include truncate

-- Fast path: the lock has no holders, no one is waiting, and there are no tombstones (markers of
-- released acquisitions) to check.
if redis.call('EXISTS', KEYS[1], KEYS[3], KEYS[4], KEYS[5]) == 0 then
  local last_fencing_token = read_counter()
  if not last_fencing_token then
    return invalid_counter_error()
  end
  local time = redis.call('TIME')
  local now_us = time[1] * 1000000 + time[2]
  local expires_at_ms = math.floor(now_us / 1000) + ARGV[2]
  local fencing_token = math.max(last_fencing_token + 1, now_us)
  local fencing_str = string.format('%.0f', fencing_token)
  write_counter(fencing_str)
  redis.call('ZADD', KEYS[1], string.format('%.0f', expires_at_ms), ARGV[1])
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  redis.call('ZADD', KEYS[5], fencing_str, ARGV[1])
  if ARGV[5] then
    redis.call('ZADD', KEYS[5], 0, '+' .. ARGV[1])
  end
  redis.call('PEXPIRE', KEYS[5], ARGV[2])
  return {1, fencing_token, tonumber(ARGV[2]), 0}
end

local token, ttl_ms, waiter_ttl_ms, channel_prefix =
  ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4]
local is_downgraded = ARGV[5] == 'r'
local own_client_id = nil

-- Reading a key of the wrong Redis type ends the script with an error, and Redis does not undo
-- earlier writes. Read every key before writing any, so that such an error cannot leave a partial
-- update.
if redis.call('ZSCORE', KEYS[4], '!' .. token) then
  return {-1}
end
local expires_at_ms = redis.call('ZSCORE', KEYS[1], token)
local stored_fencing_str = redis.call('ZSCORE', KEYS[5], token)
local queue_score = redis.call('ZSCORE', KEYS[3], token)

local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now_ms = math.floor(now_us / 1000)

-- The caller may already hold the lock: a previous holder handed the lock off to the caller, or the
-- reply to an earlier request was lost. In that case, report success and set the full TTL.
if expires_at_ms and stored_fencing_str and tonumber(expires_at_ms) > now_ms then
  redis.call('ZREM', KEYS[3], token)
  redis.call('ZREM', KEYS[4], token)
  local remaining_ms = expires_at_ms - now_ms
  if remaining_ms < ttl_ms then
    remaining_ms = ttl_ms
    redis.call('ZADD', KEYS[1], string.format('%.0f', now_ms + ttl_ms), token)
    for _, key in ipairs({KEYS[1], KEYS[5]}) do
      if redis.call('PTTL', key) < ttl_ms then
        redis.call('PEXPIRE', key, ARGV[2])
      end
    end
  end
  return {1, tonumber(stored_fencing_str), remaining_ms, 1}
end
local last_fencing_token = read_counter()
if not last_fencing_token then
  return invalid_counter_error()
end
if expires_at_ms and not stored_fencing_str then
  -- The caller is listed as a holder but has no fencing token, because Redis evicted the `grants`
  -- key that stores the tokens. Remove the caller from the holders, so that the caller acquires the
  -- lock again with a new token.
  redis.call('ZREM', KEYS[1], token)
end

-- include shared_admit

local function wrong_type_error()
  return redis.error_reply('WRONGTYPE The key holds a different type of lock')
end

if max_holders == 0 then
  return wrong_type_error()
end

-- Renew the caller's queue entry before removing expired waiters. Otherwise, a caller that polled
-- late could be removed and lose its place in the queue.
if queue_score and waiter_ttl_ms > 0 then
  set_waiter_deadline(token, now_ms + waiter_ttl_ms)
end
local is_queue_empty = admit_waiters()
if is_queue_empty and not own_fencing_str and has_room_for(token) then
  own_fencing_str = add_holder(token, ttl_ms)
end
commit_grants()
-- Return an error if the first waiter wants a different type of lock than the caller does, such as
-- a semaphore instead of a read-write lock.
local first_waiter = not is_queue_empty and redis.call('ZRANGE', KEYS[3], 0, 0)[1]
if first_waiter and not own_fencing_str and not is_truncated
  and max_holders_for(first_waiter) == 0 then
  return wrong_type_error()
end

-- The `alive` set (KEYS[4]) stores expiry times for waiters and for tombstones, which mark released
-- acquisitions. Remove up to 50 expired entries, so that the set does not grow forever. Keep the
-- entries of waiters that are still in the queue (KEYS[3]), because they may just be late to poll.
-- Such a waiter is removed only when it reaches the front of the queue.
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[4], '-inf', now_ms, 'LIMIT', 0, 50)) do
  if not redis.call('ZSCORE', KEYS[3], member) then
    redis.call('ZREM', KEYS[4], member)
  end
end

if own_fencing_str then
  wake_newest_if_truncated()
  return {1, tonumber(own_fencing_str), ttl_ms, 0}
end

if waiter_ttl_ms > 0 then
  if not queue_score then
    set_waiter_deadline(token, now_ms + waiter_ttl_ms)
    local max_score = tonumber(redis.call('ZRANGE', KEYS[3], -1, -1, 'WITHSCORES')[2] or 0)
    redis.call('ZADD', KEYS[3], string.format('%.0f', math.max(max_score + 1, now_us)), token)
  end
  redis.call('EXPIRE', KEYS[3], 12)
end

local holder = is_truncated and {} or redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')
return {
  0,
  holder[1] and truncate(holder[1]) .. '/' .. (redis.call('ZSCORE', KEYS[5], holder[1]) or 0) or '',
  holder[1] and holder[2] - now_ms or -2,
  redis.call('ZRANK', KEYS[3], token) or -1,
  redis.call('ZCARD', KEYS[3]),
}
