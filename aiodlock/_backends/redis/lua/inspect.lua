-- Return a snapshot of a lock of any type. Read-only.
--
-- KEYS[1..5]  lock, fence, queue, alive and grants, as in shared_acquire.lua. The script does not
--             read `fence`. Many locks share that counter, so it does not tell which fencing token
--             this lock issued last.
-- KEYS[6]     result (string), as in store_result.lua
-- ARGV[1]     1 to list the first 100 waiters, else 0
--
-- Returns a flat list:
--   1. server time in microseconds
--   2. number of holders
--   3. Redis type of the lock key if it holds something other than a lock, else ""
--   4. number of waiters
--   5. number of holders listed below, at most 200
--   6. fencing token of the `once` call whose result is cached, or nil if no result is cached
--   7. ms until the cached result expires, or 0 if no result is cached
-- Then three items per holder, in order of expiry:
--   - "<owner token>/<fencing token>", or the lock value that another library wrote
--   - remaining ms (-1 if no TTL)
--   - 1 for a writer that was downgraded to a reader, else 0
-- Then three items per waiter, in order of arrival:
--   - owner token
--   - arrival time in microseconds
--   - time in ms at which the waiter expires, or nil

-- include truncate

local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now_ms = math.floor(now_us / 1000)

-- Run a read command, returning false if the key has the wrong type. Other errors end the script.
local function safe_read(...)
  local reply = redis.pcall(...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  end
  return not string.find(tostring(reply.err), 'WRONGTYPE', 1, true) and redis.call(...)
end

local snapshot = {now_us, 0, '', safe_read('ZCARD', KEYS[3]) or 0, 0, false, 0}
local n = #snapshot

local result_token = string.match(truncate(safe_read('GET', KEYS[6])) or '', '^(%d+)/')
if result_token then
  snapshot[6], snapshot[7] = result_token, redis.call('PTTL', KEYS[6])
end

local value = truncate(safe_read('GET', KEYS[1]))
if value then
  snapshot[2], snapshot[5] = 1, 1
  snapshot[n + 1], snapshot[n + 2], snapshot[n + 3] = value, redis.call('PTTL', KEYS[1]), 0
  n = n + 3
elseif redis.call('EXISTS', KEYS[1]) == 1 then
  local first_member = safe_read('ZRANGE', KEYS[1], 0, 0)
  if not first_member then
    -- Use pcall so that the script also works for a Redis user who is not allowed to run TYPE.
    snapshot[3] = redis.pcall('TYPE', KEYS[1]).ok or 'unknown type'
  elseif not string.match(first_member[1], ':%d+[rws]%d*$') then
    snapshot[3] = 'zset'
  else
    local min_score = string.format('(%.0f', now_ms)
    local holders =
      redis.call('ZRANGEBYSCORE', KEYS[1], min_score, '+inf', 'WITHSCORES', 'LIMIT', 0, 200)
    snapshot[5] = #holders / 2
    snapshot[2] = snapshot[5] < 200 and snapshot[5] or redis.call('ZCARD', KEYS[1])
    for i = 1, #holders, 2 do
      local member = holders[i]
      local is_downgraded =
        string.sub(member, -1) == 'w' and safe_read('ZSCORE', KEYS[5], '+' .. member)
      snapshot[n + 1] = truncate(member) .. '/' .. (safe_read('ZSCORE', KEYS[5], member) or 0)
      snapshot[n + 2] = holders[i + 1] - now_ms
      snapshot[n + 3] = is_downgraded and 1 or 0
      n = n + 3
    end
  end
end

local waiters = ARGV[1] == '1' and safe_read('ZRANGE', KEYS[3], 0, 99, 'WITHSCORES') or {}
for i = 1, #waiters, 2 do
  snapshot[n + 1], snapshot[n + 2] = truncate(waiters[i]), tonumber(waiters[i + 1])
  snapshot[n + 3] = safe_read('ZSCORE', KEYS[4], waiters[i])
  n = n + 3
end
return snapshot
