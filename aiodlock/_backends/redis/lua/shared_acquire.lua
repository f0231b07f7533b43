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
  local end_ms = math.floor(fencing_token / 1000) + ARGV[2]
  local text = string.format('%.0f', fencing_token)
  local last = tonumber(redis.call('SET', KEYS[2], text, 'EX', 86400, 'GET') or 0) or 0
  if last >= fencing_token then
    fencing_token = last + 1
    text = string.format('%.0f', fencing_token)
    redis.call('SET', KEYS[2], text, 'EX', 86400)
  end
  redis.call('ZADD', KEYS[1], string.format('%.0f', end_ms), ARGV[1])
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  redis.call('ZADD', KEYS[5], text, ARGV[1])
  if ARGV[5] then
    redis.call('ZADD', KEYS[5], 0, '+' .. ARGV[1])
  end
  redis.call('PEXPIRE', KEYS[5], ARGV[2])
  return {1, fencing_token, tonumber(ARGV[2]), 0}
end

local token, ttl_ms, alive_ms, inboxes = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4]
local reads = ARGV[5] == 'r'
local own_client_id = nil

-- Every key is looked at before any is written: one of another type must not stop us half-way.
if redis.call('ZSCORE', KEYS[4], '!' .. token) then
  return {-1}
end
local end_ms = redis.call('ZSCORE', KEYS[1], token)
local granted = redis.call('ZSCORE', KEYS[5], token)
local place = redis.call('ZSCORE', KEYS[3], token)
local last = tonumber(redis.call('GET', KEYS[2]) or 0) or 0

local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now_ms = math.floor(now_us / 1000)

-- Already ours, after a hand-off or a lost reply: confirm the grant and set the full TTL.
if end_ms and granted and tonumber(end_ms) > now_ms then
  redis.call('ZREM', KEYS[3], token)
  redis.call('ZREM', KEYS[4], token)
  local left = end_ms - now_ms
  if left < ttl_ms then
    left = ttl_ms
    redis.call('ZADD', KEYS[1], string.format('%.0f', now_ms + ttl_ms), token)
    for _, key in ipairs({KEYS[1], KEYS[5]}) do
      if redis.call('PTTL', key) < ttl_ms then
        redis.call('PEXPIRE', key, ARGV[2])
      end
    end
  end
  return {1, tonumber(granted), left, 1}
end
if end_ms and not granted then
  redis.call('ZREM', KEYS[1], token)  -- The grants were evicted: it cannot be told which one it was.
end

-- include shared_admit

local function of_another_kind()
  return redis.error_reply('WRONGTYPE The name is locked as something else')
end

if most == 0 then
  return of_another_kind()
end

-- My liveness comes first: a live waiter must not drop itself.
if place and alive_ms > 0 then
  set_liveness(token, now_ms + alive_ms)
end
local is_empty = let_in()
if is_empty and not own_text and may_enter(token) then
  own_text = enter(token, ttl_ms)
end
note_grants()
-- Not before: whoever is dead stands for no kind.
local first = not is_empty and redis.call('ZRANGE', KEYS[3], 0, 0)[1]
if first and not own_text and not is_cut and limit_of(first) == 0 then
  return of_another_kind()
end

-- Entries of `alive` whose time is over and that stand for no waiter: old tombstones, and what an
-- evicted queue left. A dead waiter further back keeps its place: it may only be slow.
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[4], '-inf', now_ms, 'LIMIT', 0, 50)) do
  if not redis.call('ZSCORE', KEYS[3], member) then
    redis.call('ZREM', KEYS[4], member)
  end
end

if own_text then
  wake_newest_if_cut()
  return {1, tonumber(own_text), ttl_ms, 0}
end

if alive_ms > 0 then
  if not place then
    set_liveness(token, now_ms + alive_ms)
    local highest = tonumber(redis.call('ZRANGE', KEYS[3], -1, -1, 'WITHSCORES')[2] or 0)
    redis.call('ZADD', KEYS[3], string.format('%.0f', math.max(highest + 1, now_us)), token)
  end
  redis.call('EXPIRE', KEYS[3], 12)
end

local holder = is_cut and {} or redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')
return {
  0,
  holder[1] and holder[1] .. '/' .. (redis.call('ZSCORE', KEYS[5], holder[1]) or 0) or '',
  holder[1] and holder[2] - now_ms or -2,
  redis.call('ZRANK', KEYS[3], token) or -1,
  redis.call('ZCARD', KEYS[3]),
}
