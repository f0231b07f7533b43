-- One idempotent poll of one acquisition of a name that several may hold: enters, or queues for it,
-- or keeps its place.
--
-- An owner token ends with what it asks for: r to read, w to write, s<permits> a permit. Each asks
-- for a limit to the number of holders (r: none, w: 1), and may enter when that limit, with those of
-- all holders, leaves room for one more.
--
-- KEYS  1 lock (zset: owner token, end of its life in ms)   2 fence (string)   3 queue (zset)
--       4 alive (zset)   5 grants (zset: owner token, fencing token; "+" with the owner token of a
--       writer that reads now)
-- ARGV  1 owner token
--       2 ttl, ms
--       3 alive, ms: how long the caller counts as a live waiter after this poll; 0: do not queue
--       4 what every inbox channel begins with
--       5 r, if it is there: a writer that only reads from now on
--
-- Returns  granted     {1, fencing token, ms left, 1 if it was ours before this poll else 0}
--          refused     {0, token/fencing token of the holder that ends first, its ms left, the
--                       caller's place in the queue (0 = head, -1 = not in it), waiters}
--          not yet     the same with "" and -2: there is more to do than one call does, ask again
--          tombstoned  {-1}: this acquisition was given up
--          an error    WRONGTYPE: the name is locked as something else

-- Free and alone: the hot path. (The fence key lives a day, 86400 s.)
if redis.call('EXISTS', KEYS[1], KEYS[3], KEYS[4], KEYS[5]) == 0 then
  local time = redis.call('TIME')
  local fencing_token = time[1] * 1000000 + time[2]
  local expires_at_ms = math.floor(fencing_token / 1000) + ARGV[2]
  local fencing_str = string.format('%.0f', fencing_token)
  local last_fencing_token =
    tonumber(redis.call('SET', KEYS[2], fencing_str, 'EX', 86400, 'GET') or 0) or 0
  if last_fencing_token >= fencing_token then
    fencing_token = last_fencing_token + 1
    fencing_str = string.format('%.0f', fencing_token)
    redis.call('SET', KEYS[2], fencing_str, 'EX', 86400)
  end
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

-- Every key is looked at before any is written: one of another type must not stop us half-way.
if redis.call('ZSCORE', KEYS[4], '!' .. token) then
  return {-1}
end
local expires_at_ms = redis.call('ZSCORE', KEYS[1], token)
local granted_token = redis.call('ZSCORE', KEYS[5], token)
local queue_score = redis.call('ZSCORE', KEYS[3], token)
local last_fencing_token = tonumber(redis.call('GET', KEYS[2]) or 0) or 0

local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now_ms = math.floor(now_us / 1000)

-- Already ours, after a hand-off or a lost reply: confirm the grant and set the full TTL.
if expires_at_ms and granted_token and tonumber(expires_at_ms) > now_ms then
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
  return {1, tonumber(granted_token), remaining_ms, 1}
end
if expires_at_ms and not granted_token then
  redis.call('ZREM', KEYS[1], token)  -- The grants were evicted: it cannot be told which one it was.
end

-- include shared_admit

local function wrong_type_error()
  return redis.error_reply('WRONGTYPE The name is locked as something else')
end

if max_holders == 0 then
  return wrong_type_error()
end

-- My liveness comes first: a live waiter must not drop itself.
if queue_score and waiter_ttl_ms > 0 then
  set_waiter_deadline(token, now_ms + waiter_ttl_ms)
end
local is_queue_empty = admit_waiters()
if is_queue_empty and not own_fencing_str and has_room_for(token) then
  own_fencing_str = add_holder(token, ttl_ms)
end
commit_grants()
-- Not before: whoever is dead stands for no kind.
local first_waiter = not is_queue_empty and redis.call('ZRANGE', KEYS[3], 0, 0)[1]
if first_waiter and not own_fencing_str and not is_truncated
  and max_holders_for(first_waiter) == 0 then
  return wrong_type_error()
end

-- Entries of `alive` whose time is over and that stand for no waiter: old tombstones, and what an
-- evicted queue left. A dead waiter further back keeps its place: it may only be slow.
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
  holder[1] and holder[1] .. '/' .. (redis.call('ZSCORE', KEYS[5], holder[1]) or 0) or '',
  holder[1] and holder[2] - now_ms or -2,
  redis.call('ZRANK', KEYS[3], token) or -1,
  redis.call('ZCARD', KEYS[3]),
}
