-- Return a snapshot of a lock of any type. Read-only.
--
-- KEYS:
--   lock_key, counter_key, queue_key, alive_key and grants_key, as in shared_acquire.lua. The
--   script does not read the counter. Many locks share it, so it does not tell which fencing token
--   this lock issued last.
--   result_key    string, as in store_result.lua
-- ARGV:
--   waiters_flag  1 to list the first 100 waiters, else 0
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

local lock_key, queue_key, alive_key, grants_key = KEYS[1], KEYS[3], KEYS[4], KEYS[5]
local result_key = KEYS[6]
local waiters_flag = ARGV[1]

-- include parts/clock
-- include parts/truncate

local now_us, now_ms = read_clock()

-- Run a read command, returning false if the key has the wrong type. Other errors end the script.
local function safe_read(...)
  local reply = redis.pcall(...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  end
  if string.find(tostring(reply.err), 'WRONGTYPE', 1, true) then
    return false
  end
  return redis.call(...)
end

local snapshot = {now_us, 0, '', safe_read('ZCARD', queue_key) or 0, 0, false, 0}
local n = #snapshot

local result_token = string.match(truncate(safe_read('GET', result_key)) or '', '^(%d+)/')
if result_token then
  snapshot[6] = result_token
  snapshot[7] = redis.call('PTTL', result_key)
end

local value = truncate(safe_read('GET', lock_key))
if value then
  snapshot[2] = 1
  snapshot[5] = 1
  snapshot[n + 1] = value
  snapshot[n + 2] = redis.call('PTTL', lock_key)
  snapshot[n + 3] = 0
  n = n + 3
elseif redis.call('EXISTS', lock_key) == 1 then
  local first_member = safe_read('ZRANGE', lock_key, 0, 0)
  if not first_member then
    -- Use pcall so that the script also works for a Redis user who is not allowed to run TYPE.
    snapshot[3] = redis.pcall('TYPE', lock_key).ok or 'unknown type'
  elseif not string.match(first_member[1], ':%d+[rws]%d*$') then
    snapshot[3] = 'zset'
  else
    local min_score = string.format('(%.0f', now_ms)
    local holders =
      redis.call('ZRANGEBYSCORE', lock_key, min_score, '+inf', 'WITHSCORES', 'LIMIT', 0, 200)
    snapshot[5] = #holders / 2
    snapshot[2] = snapshot[5] < 200 and snapshot[5] or redis.call('ZCARD', lock_key)
    for i = 1, #holders, 2 do
      local member = holders[i]
      local is_downgraded =
        string.sub(member, -1) == 'w' and safe_read('ZSCORE', grants_key, '+' .. member)
      local fencing_token = safe_read('ZSCORE', grants_key, member) or 0
      snapshot[n + 1] = truncate(member) .. string.format('/%.0f', fencing_token)
      snapshot[n + 2] = holders[i + 1] - now_ms
      snapshot[n + 3] = is_downgraded and 1 or 0
      n = n + 3
    end
  end
end

local waiters = waiters_flag == '1' and safe_read('ZRANGE', queue_key, 0, 99, 'WITHSCORES') or {}
for i = 1, #waiters, 2 do
  snapshot[n + 1] = truncate(waiters[i])
  snapshot[n + 2] = tonumber(waiters[i + 1])
  snapshot[n + 3] = safe_read('ZSCORE', alive_key, waiters[i])
  n = n + 3
end
return snapshot
