-- Gives an acquisition of a name that several may hold up, waiting or granted; of a writer, also
-- only its right to write. Waiters who may enter now do.
--
-- KEYS  1 lock (zset)   2 fence (string)   3 queue (zset)   4 alive (zset)   5 grants (zset); as in
--       shared_acquire.lua
-- ARGV  1 owner token
--       2 1: leave a tombstone that refuses late copies of this acquisition for 60 s; 0: do not;
--         r: go on as a reader
--       3 what every inbox channel begins with
--       4 the caller's client id: its own waiters hear of a hand-off by this reply, not by message
--
-- Returns  {1 if it was ours (r: is ours) else 0, then the owner token of each of the caller's
--           waiters that must be woken}

local token, channel_prefix, own_client_id = ARGV[1], ARGV[3], ARGV[4]

-- Nobody waits: the hot path.
if ARGV[2] == '0' and redis.call('EXISTS', KEYS[3], KEYS[4]) == 0 then
  local removed = redis.call('ZREM', KEYS[1], token)
  redis.pcall('ZREM', KEYS[5], token, '+' .. token)
  return {removed}
end

-- A key of the wrong type must not keep us in the queue.
local expires_at_ms = redis.pcall('ZSCORE', KEYS[1], token)
local was_owned = type(expires_at_ms) == 'string' and 1 or 0

-- A side key of the wrong type must not keep the lock, either: nobody can be waiting there.
local last_fencing_token = redis.pcall('GET', KEYS[2])
local granted_token = redis.pcall('ZSCORE', KEYS[5], token)
for _, reply in ipairs({last_fencing_token, granted_token, redis.pcall('ZSCORE', KEYS[3], token),
                        redis.pcall('ZSCORE', KEYS[4], token)}) do
  if type(reply) == 'table' and reply.err then
    if was_owned == 0 or ARGV[2] == 'r' then
      return reply
    end
    redis.call('ZREM', KEYS[1], token)
    redis.pcall('ZREM', KEYS[5], token, '+' .. token)
    return {1}
  end
end
last_fencing_token = tonumber(last_fencing_token or 0) or 0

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
-- From here on a lock of the wrong type is an error: we are out of the queue.
if ARGV[2] ~= 'r' then
  redis.call('ZREM', KEYS[1], token)
  redis.call('ZREM', KEYS[5], token, '+' .. token)
elseif granted_token and was_owned == 1 and tonumber(expires_at_ms) > now_ms then
  redis.call('ZADD', KEYS[5], 0, '+' .. token)
else
  was_owned = 0
end
local ttl_ms, is_downgraded = nil, false  -- Nobody polls here.

-- include shared_admit

admit_waiters()
commit_grants()
wake_newest_if_truncated()
table.insert(local_waiters, 1, was_owned)
return local_waiters
