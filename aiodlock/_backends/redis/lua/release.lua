-- Release an exclusive lock or leave its queue, and hand a free lock off to the next waiter.
--
-- KEYS[1..4]  lock, fence, queue and alive, as in acquire.lua
-- ARGV[1]     owner token, or the whole value of a lock that another library wrote
-- ARGV[2]     1 to leave a tombstone that rejects delayed requests of this acquisition for 60 s,
--             else 0
-- ARGV[3]     channel prefix
-- ARGV[4]     the caller's client ID; its own waiters learn of a hand-off from the reply instead of
--             a message
--
-- Returns:
--   {1, new lock value or nil}  Released. The value is set if the lock was handed off.
--   {2, new lock value or nil}  The lock was already free. The value is set if it was handed off.
--   {0, lock value}             Another owner holds the lock.

-- The caller must leave the queue even if the lock key has the wrong type, so defer that error.
local value = redis.pcall('GET', KEYS[1])
local type_error = type(value) == 'table' and value.err and value
local token = ARGV[1]
local is_owned = value and not type_error
  and (value == token or string.sub(value, 1, #token + 1) == token .. '/')

-- Fast path: there are no waiters, and no tombstone is needed.
if ARGV[2] == '0' and redis.call('EXISTS', KEYS[3], KEYS[4]) == 0 then
  if is_owned then
    redis.call('DEL', KEYS[1])
    return {1, false}
  end
  return type_error or {value and 0 or 2, value}
end

-- Release the lock even if one of the other keys has the wrong type. No client can queue in that
-- case, so skip the hand-off.
local last_fencing_token = redis.pcall('GET', KEYS[2])
for _, reply in ipairs({last_fencing_token, redis.pcall('ZSCORE', KEYS[3], token),
                        redis.pcall('ZSCORE', KEYS[4], token)}) do
  if type(reply) == 'table' and reply.err then
    if not is_owned then
      return reply
    end
    redis.call('DEL', KEYS[1])
    return {1, false}
  end
end

local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now_ms = math.floor(now_us / 1000)

redis.call('ZREM', KEYS[3], token)
redis.call('ZREM', KEYS[4], token)
if ARGV[2] == '1' then
  redis.call('ZADD', KEYS[4], string.format('%.0f', now_ms + 60000), '!' .. token)
  if redis.call('PTTL', KEYS[4]) < 60000 then
    redis.call('PEXPIRE', KEYS[4], 60000)
  end
end
-- A lock that is already free still goes through the hand-off. The caller may have been the first
-- waiter, and the next waiter would not notice that its turn has come.
if not is_owned and (value or type_error) then
  return type_error or {0, value}
end

-- Hand off to the first live waiter. A script blocks the server, so remove at most 50 expired ones.
for _ = 1, 50 do
  local head = redis.call('ZRANGE', KEYS[3], 0, 0)[1]
  if not head then
    break
  end
  local deadline_ms = math.min(
    tonumber(redis.call('ZSCORE', KEYS[4], head) or now_ms + 6000), now_ms + 6000)
  -- This script cannot grant a shared lock. Such a waiter acquires it at its next poll.
  if deadline_ms > now_ms and string.match(head, ':%d+[rws]%d*$') then
    break
  end
  redis.call('ZREM', KEYS[3], head)
  redis.call('ZREM', KEYS[4], head)
  if deadline_ms > now_ms then
    local fencing_str =
      string.format('%.0f', math.max((tonumber(last_fencing_token or 0) or 0) + 1, now_us))
    redis.call('SET', KEYS[2], fencing_str, 'EX', 86400)
    value = head .. '/' .. fencing_str
    -- The waiter may have died, so the lock lasts at most 6 s until acquire.lua confirms it.
    redis.call('SET', KEYS[1], value, 'PX', string.format('%.0f', deadline_ms - now_ms))
    local client_id = string.match(head, '^[^:]*:([^:]*)')
    if client_id ~= ARGV[4] then
      -- Use pcall so that a denied PUBLISH does not fail the release after the hand-off.
      redis.pcall('PUBLISH', ARGV[3] .. client_id, head)
    end
    return {is_owned and 1 or 2, value}
  end
end

redis.call('DEL', KEYS[1])
-- If waiters remain, the next poll continues the work. Wake the newest waiter, which is the most
-- likely to be alive.
local newest = redis.call('ZRANGE', KEYS[3], -1, -1)[1]
if newest then
  local client_id = string.match(newest, '^[^:]*:([^:]*)')
  redis.pcall('PUBLISH', ARGV[3] .. client_id, newest)
end
return {is_owned and 1 or 2, false}
