-- Acquire a read-write lock or a semaphore. If the lock is not available, add the caller to the
-- queue of waiters, or keep the caller's existing queue entry from expiring. The client can safely
-- send the same request again, for example after a lost reply.
--
-- Each owner token ends in a suffix that sets a limit on the number of simultaneous holders.
-- The limit is 1 for "w" (a writer) and N for "s<N>" (a semaphore with N permits). The suffix "r"
-- (a reader) sets no limit. The caller gets the lock only if the number of holders, including the
-- caller, stays within the caller's limit and the limit of every current holder.
--
-- KEYS:
--   lock_key        zset: owner tokens of the holders, scored by expiry time in ms
--   counter_key, queue_key and alive_key, as in acquire.lua
--   grants_key      zset: owner tokens of the holders, scored by fencing token. An extra member
--                   "+<owner token>" marks a writer that was downgraded to a reader.
-- ARGV:
--   token, ttl_str, waiter_ttl_str and channel_prefix, as in acquire.lua
--   flag            optional: "r" if the caller is a writer that was downgraded to a reader, or
--                   "g" to admit no one beside the current holders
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

local lock_key, counter_key, queue_key, alive_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local grants_key = KEYS[5]
local token, ttl_str, waiter_ttl_str, channel_prefix = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local flag = ARGV[5]
local ttl_ms = tonumber(ttl_str)
local is_downgraded = flag == 'r'

-- include parts/clock
-- include parts/fencing_counter

-- Fast path: the lock has no holders, no one is waiting, and there are no tombstones (markers of
-- released acquisitions) to check.
if redis.call('EXISTS', lock_key, queue_key, alive_key, grants_key) == 0 then
  local last_fencing_token = read_counter()
  if not last_fencing_token then
    return invalid_counter_error()
  end
  local now_us, now_ms = read_clock()
  local fencing_token = math.max(last_fencing_token + 1, now_us)
  local fencing_str = string.format('%.0f', fencing_token)
  write_counter(fencing_str)
  redis.call('ZADD', lock_key, string.format('%.0f', now_ms + ttl_ms), token)
  redis.call('PEXPIRE', lock_key, ttl_str)
  redis.call('ZADD', grants_key, fencing_str, token)
  if is_downgraded then
    redis.call('ZADD', grants_key, 0, '+' .. token)
  end
  redis.call('PEXPIRE', grants_key, ttl_str)
  return {1, fencing_token, ttl_ms, 0}
end

-- include parts/constants
-- include parts/dequeue
-- include parts/extend_ttl
-- include parts/truncate

local waiter_ttl_ms = tonumber(waiter_ttl_str)
local own_client_id = nil

-- Reading a key of the wrong Redis type ends the script with an error, and Redis does not undo
-- earlier writes. Read every key before writing any, so that such an error cannot leave a partial
-- update.
if redis.call('ZSCORE', alive_key, '!' .. token) then
  return {-1}
end
local expires_at_ms = redis.call('ZSCORE', lock_key, token)
local stored_fencing_str = redis.call('ZSCORE', grants_key, token)
local queue_score = redis.call('ZSCORE', queue_key, token)

local now_us, now_ms = read_clock()

-- The caller may already hold the lock: a previous holder handed the lock off to the caller, or the
-- reply to an earlier request was lost. In that case, report success and set the full TTL.
if expires_at_ms and stored_fencing_str and tonumber(expires_at_ms) > now_ms then
  dequeue(token)
  local remaining_ms = expires_at_ms - now_ms
  if remaining_ms < ttl_ms then
    remaining_ms = ttl_ms
    redis.call('ZADD', lock_key, string.format('%.0f', now_ms + ttl_ms), token)
    extend_ttl(lock_key, ttl_ms, ttl_str)
    extend_ttl(grants_key, ttl_ms, ttl_str)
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
  redis.call('ZREM', lock_key, token)
end

-- include parts/enqueue
-- include shared/parts/shared_admit

if flag == 'g' then
  has_room_for = function() return false end
end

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
local first_waiter = not is_queue_empty and redis.call('ZRANGE', queue_key, 0, 0)[1]
if first_waiter and not own_fencing_str and not is_truncated
  and max_holders_for(first_waiter) == 0 then
  return wrong_type_error()
end

purge_stale_entries(now_ms)

if own_fencing_str then
  wake_newest_if_truncated()
  return {1, tonumber(own_fencing_str), ttl_ms, 0}
end

if waiter_ttl_ms > 0 then
  if not queue_score then
    set_waiter_deadline(token, now_ms + waiter_ttl_ms)
    enqueue(token, now_us)
  end
  redis.call('EXPIRE', queue_key, QUEUE_TTL_MS / 1000)
end

local holder_value = ''
local holder_remaining_ms = -2
if not is_truncated then
  local entry = redis.call('ZRANGE', lock_key, 0, 0, 'WITHSCORES')
  local holder, holder_expires_at_ms = entry[1], entry[2]
  if holder then
    local holder_fencing_token = redis.call('ZSCORE', grants_key, holder) or 0
    holder_value = truncate(holder) .. string.format('/%.0f', holder_fencing_token)
    holder_remaining_ms = holder_expires_at_ms - now_ms
  end
end
local refusal = {
  0,
  holder_value,
  holder_remaining_ms,
  redis.call('ZRANK', queue_key, token) or -1,
  redis.call('ZCARD', queue_key),
}
-- If the script stopped early, the caller may still get the lock, so it keeps its place.
if queue_score and waiter_ttl_ms == 0 and not is_truncated then
  -- The caller gives up. It may have blocked others, as a writer blocks the readers behind it.
  dequeue(token)
  admit_waiters()
  commit_grants()
  wake_newest_if_truncated()
end
return refusal
