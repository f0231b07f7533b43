-- What stands under a name, whatever it is locked as; changes nothing.
--
-- KEYS  1 lock   2 fence   3 queue   4 alive   5 grants
-- ARGV  1 1: tell the first 100 waiters one by one, too; 0: do not
--
-- Returns  1 TIME in us
--          2 the last fencing token, or nil
--          3 the type of the lock's key, if that is there and no lock, else ""
--          4 how many hold
--          5 how many wait
--          6 how many holders are told, at most 200
--          then for each of those, the first to end first: owner token/fencing token (or what
--          another library wrote), ms left (-1: no TTL), 1 if it is a writer that only reads now else
--          0; then for each waiter that is told, the first to come first: owner token, when it came
--          in us, until when it counts as alive in ms or nil

local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now_ms = math.floor(now_us / 1000)

-- The reply; false also where the key is of another type. Any other error is the script's.
local function safe_read(...)
  local reply = redis.pcall(...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  end
  return not string.find(tostring(reply.err), 'WRONGTYPE', 1, true) and redis.call(...)
end

local snapshot = {now_us, safe_read('GET', KEYS[2]), '', 0, safe_read('ZCARD', KEYS[3]) or 0, 0}
local n = #snapshot

local value = safe_read('GET', KEYS[1])
if value then
  snapshot[4], snapshot[6] = 1, 1
  snapshot[n + 1], snapshot[n + 2], snapshot[n + 3] = value, redis.call('PTTL', KEYS[1]), 0
  n = n + 3
elseif redis.call('EXISTS', KEYS[1]) == 1 then
  local first_member = safe_read('ZRANGE', KEYS[1], 0, 0)
  if not first_member then
    -- By pcall: to know the type is not worth a permission.
    snapshot[3] = redis.pcall('TYPE', KEYS[1]).ok or 'unknown type'
  elseif not string.match(first_member[1], ':%d+[rws]%d*$') then
    snapshot[3] = 'zset'
  else
    local min_score = string.format('(%.0f', now_ms)
    local holders =
      redis.call('ZRANGEBYSCORE', KEYS[1], min_score, '+inf', 'WITHSCORES', 'LIMIT', 0, 200)
    snapshot[6] = #holders / 2
    snapshot[4] = snapshot[6] < 200 and snapshot[6] or redis.call('ZCARD', KEYS[1])
    for i = 1, #holders, 2 do
      local member = holders[i]
      local is_downgraded =
        string.sub(member, -1) == 'w' and safe_read('ZSCORE', KEYS[5], '+' .. member)
      snapshot[n + 1] = member .. '/' .. (safe_read('ZSCORE', KEYS[5], member) or 0)
      snapshot[n + 2] = holders[i + 1] - now_ms
      snapshot[n + 3] = is_downgraded and 1 or 0
      n = n + 3
    end
  end
end

local waiters = ARGV[1] == '1' and safe_read('ZRANGE', KEYS[3], 0, 99, 'WITHSCORES') or {}
for i = 1, #waiters, 2 do
  snapshot[n + 1], snapshot[n + 2] = waiters[i], tonumber(waiters[i + 1])
  snapshot[n + 3] = safe_read('ZSCORE', KEYS[4], waiters[i])
  n = n + 3
end
return snapshot
