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
local function read(...)
  local reply = redis.pcall(...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  end
  return not string.find(tostring(reply.err), 'WRONGTYPE', 1, true) and redis.call(...)
end

local told = {now_us, read('GET', KEYS[2]), '', 0, read('ZCARD', KEYS[3]) or 0, 0}
local n = #told

local value = read('GET', KEYS[1])
if value then
  told[4], told[6] = 1, 1
  told[n + 1], told[n + 2], told[n + 3] = value, redis.call('PTTL', KEYS[1]), 0
  n = n + 3
elseif redis.call('EXISTS', KEYS[1]) == 1 then
  local first = read('ZRANGE', KEYS[1], 0, 0)
  if not first then
    -- By pcall: to know the type is not worth a permission.
    told[3] = redis.pcall('TYPE', KEYS[1]).ok or 'unknown type'
  elseif not string.match(first[1], ':%d+[rws]%d*$') then
    told[3] = 'zset'
  else
    local from = string.format('(%.0f', now_ms)
    local found = redis.call('ZRANGEBYSCORE', KEYS[1], from, '+inf', 'WITHSCORES', 'LIMIT', 0, 200)
    told[6] = #found / 2
    told[4] = told[6] < 200 and told[6] or redis.call('ZCARD', KEYS[1])
    for at = 1, #found, 2 do
      local member = found[at]
      local reads = string.sub(member, -1) == 'w' and read('ZSCORE', KEYS[5], '+' .. member)
      told[n + 1] = member .. '/' .. (read('ZSCORE', KEYS[5], member) or 0)
      told[n + 2] = found[at + 1] - now_ms
      told[n + 3] = reads and 1 or 0
      n = n + 3
    end
  end
end

local waiters = ARGV[1] == '1' and read('ZRANGE', KEYS[3], 0, 99, 'WITHSCORES') or {}
for at = 1, #waiters, 2 do
  told[n + 1], told[n + 2] = waiters[at], tonumber(waiters[at + 1])
  told[n + 3] = read('ZSCORE', KEYS[4], waiters[at])
  n = n + 3
end
return told
