-- The middle of shared_acquire.lua and shared_release.lua, no script by itself: it drops holders whose
-- life is over, and defines who may enter, and what entering is. It has the keys of those two, and
-- their locals token, ttl_ms, reads, last, now_us, now_ms, inboxes and own_client_id.

-- What holds no owner tokens is not ours to purge.
local one = redis.call('ZRANGE', KEYS[1], 0, 0)[1]
if one and not string.match(one, ':%d+[rws]%d*$') then
  return redis.error_reply('WRONGTYPE The key holds something else')
end

-- Holders whose life is over, at most 50: while a script runs, the server does nothing else.
-- `is_cut`: this call may have left something to do.
local ended = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now_ms, 'LIMIT', 0, 50)
local is_cut = #ended == 50
for _, member in ipairs(ended) do
  redis.call('ZREM', KEYS[1], member)
  redis.call('ZREM', KEYS[5], member, '+' .. member)
end

local is_semaphore = string.match(token, ':%d+s%d+$') ~= nil

-- How many holders it bears, itself included; 0: it has no place among holders of our kind.
local function limit_of(member)
  local kind, permits = string.match(member, '([rws])(%d*)$', -11)
  if not kind or (kind == 's') ~= is_semaphore then
    return 0
  end
  if kind == 's' then
    return tonumber(permits) or 0
  end
  if kind == 'r' or (reads and member == token) or redis.call('ZSCORE', KEYS[5], '+' .. member) then
    return math.huge
  end
  return 1
end

local inside = redis.call('ZCARD', KEYS[1])
if inside == 0 then
  redis.call('DEL', KEYS[5])  -- What an evicted lock left.
end

-- The strictest holder, and how many holders it bears.
local strictest, most = nil, math.huge

local function look_at_holders()
  strictest, most = nil, math.huge
  -- Of readers and writers the first one tells for all: a writer is alone.
  for _, holder in ipairs(redis.call('ZRANGE', KEYS[1], 0, is_semaphore and -1 or 0)) do
    local limit = limit_of(holder)
    if limit < most then
      strictest, most = holder, limit
    end
  end
end

-- Where more than 10 permits are held, a note in the grants spares us from reading all holders: '<'
-- with the owner token of the strictest, scored minus the last fencing token. Older versions of
-- this script write no note: once they let somebody in, the last fencing token is another.
local note = is_semaphore and inside > 10
  and redis.call('ZRANGE', KEYS[5], 0, 0, 'WITHSCORES') or {}
local is_noted = note[1] and tonumber(note[2]) == -last
if is_noted then
  strictest = string.sub(note[1], 2)
  most = limit_of(strictest)
else
  look_at_holders()
end

local function may_enter(member)
  if inside >= limit_of(member) then
    return false
  end
  -- The one in the note may have left; the others bear as many, or more.
  if is_noted and inside >= most and not redis.call('ZSCORE', KEYS[1], strictest) then
    is_noted = false
    look_at_holders()
  end
  return inside < most
end

local longest_ms = 0

local function enter(member, life_ms)
  last = math.max(last + 1, now_us)
  local text = string.format('%.0f', last)
  redis.call('ZADD', KEYS[1], string.format('%.0f', now_ms + life_ms), member)
  redis.call('ZADD', KEYS[5], text, member)
  if reads and member == token then
    redis.call('ZADD', KEYS[5], 0, '+' .. member)
  end
  redis.call('ZREM', KEYS[3], member)
  redis.call('ZREM', KEYS[4], member)
  inside = inside + 1
  local limit = limit_of(member)
  if limit < most then
    strictest, most = member, limit
  end
  longest_ms = math.max(longest_ms, life_ms)
  return text
end

local function set_liveness(member, until_ms)
  redis.call('ZADD', KEYS[4], string.format('%.0f', until_ms), member)
  if redis.call('PTTL', KEYS[4]) < 12000 then  -- A tombstone may need it for longer.
    redis.call('PEXPIRE', KEYS[4], 12000)
  end
end

-- Until when it counts as live. More than 6000 ms ahead was written before the clock stepped back.
local function liveness_of(member)
  local until_ms = tonumber(redis.call('ZSCORE', KEYS[4], member) or now_ms + 6001)
  if until_ms > now_ms + 6000 then
    until_ms = now_ms + 6000
    set_liveness(member, until_ms)
  end
  return until_ms
end

local told, own_text = {}, nil

-- Waiters of our own client (tokens in `told`) hear by the reply, the others by message.
local function tell(member)
  local client_id = string.match(member, '^[^:]*:([^:]*)')
  if client_id == own_client_id then
    told[#told + 1] = member
  else
    -- By pcall: a channel that we may not use must not undo a hand-off.
    redis.pcall('PUBLISH', inboxes .. client_id, member)
  end
end

-- The waiters who may enter, by arrival: only the head may, so that nobody is overtaken. At most 20
-- are let in or, being dead, dropped. Returns whether nobody is left in the queue.
local function let_in()
  for _ = 1, 20 do
    local head = redis.call('ZRANGE', KEYS[3], 0, 0)[1]
    local until_ms = head and liveness_of(head)
    -- A holder in the queue (after a failover) has what it waits for, for longer perhaps.
    if head and (until_ms <= now_ms or redis.call('ZSCORE', KEYS[1], head)) then
      redis.call('ZREM', KEYS[3], head)
      redis.call('ZREM', KEYS[4], head)
    elseif not head or not may_enter(head) then
      return not head
    elseif head == token then
      own_text = enter(token, ttl_ms)
    else
      enter(head, until_ms - now_ms)
      tell(head)
    end
  end
  is_cut = true
end

-- What this call left, the poll of any waiter does. The newest waiter is the likeliest to live,
-- so wake that one.
local function wake_newest_if_cut()
  local newest = is_cut and redis.call('ZRANGE', KEYS[3], -1, -1)[1]
  if newest then
    tell(newest)
  end
end

-- Grants are done with: the strictest holder and their last number are kept, and both keys live as
-- long as the longest of them, never shorter than they did.
local function note_grants()
  local is_news = longest_ms > 0 or (note[1] and not is_noted)
  if is_news and inside > 10 and strictest and most > 0 and last > 0 then
    for _, old in ipairs(redis.call('ZRANGEBYSCORE', KEYS[5], '-inf', '(0')) do
      redis.call('ZREM', KEYS[5], old)
    end
    -- By pcall: a server without memory for it must not refuse the whole call.
    redis.pcall('ZADD', KEYS[5], string.format('%.0f', -last), '<' .. strictest)
  end
  if longest_ms == 0 then
    return
  end
  redis.call('SET', KEYS[2], string.format('%.0f', last), 'EX', 86400)
  for _, key in ipairs({KEYS[1], KEYS[5]}) do
    if redis.call('PTTL', key) < longest_ms then
      redis.call('PEXPIRE', key, string.format('%.0f', longest_ms))
    end
  end
end
