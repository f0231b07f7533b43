-- Release a lease and start a cooldown, during which no client can acquire the lock.
--
-- A retried or delayed request from the former holder must not extend or delete the lock key during
-- the cooldown. The script therefore replaces the owner token in the key with a cooldown token,
-- which belongs to no client. Waiters stay in the queue, and find the lock free when they poll
-- after the cooldown.
--
-- KEYS[1]  lock (string)
-- KEYS[2]  alive (zset), as in acquire.lua. Optional. If given, the script adds a tombstone to this
--          set. For 60 s, the tombstone makes the server reject delayed acquire requests that have
--          this owner token.
-- ARGV[1]  owner token
-- ARGV[2]  cooldown token
-- ARGV[3]  cooldown in ms from now; replaces the lock's TTL, whether shorter or longer
--
-- Returns:
--   {1, nil}         Released.
--   {2, nil}         The lock was already free.
--   {0, lock value}  The lock has another owner or is already in cooldown. It was not changed.

-- include truncate

-- GET fails if the lock key has the wrong Redis type. Even then, the script must add the tombstone
-- to KEYS[2], so that delayed acquire requests are rejected. Catch the error with pcall, and return
-- it after that step.
local value = redis.pcall('GET', KEYS[1])
local owner_prefix = ARGV[1] .. '/'

if KEYS[2] then
  local time = redis.call('TIME')
  local now_ms = time[1] * 1000 + math.floor(time[2] / 1000)
  redis.pcall('ZADD', KEYS[2], string.format('%.0f', now_ms + 60000), '!' .. ARGV[1])
  if redis.call('PTTL', KEYS[2]) < 60000 then
    redis.call('PEXPIRE', KEYS[2], 60000)
  end
end

if type(value) == 'table' and value.err then
  return value
end
if not value then
  return {2, false}
end
if string.sub(value, 1, #owner_prefix) ~= owner_prefix then
  return {0, truncate(value)}
end
redis.call('PEXPIRE', KEYS[1], ARGV[3])
-- A server that is out of memory rejects SET, so use pcall to ignore that error. The cooldown
-- applies even if SET fails, because the PEXPIRE above has already set the key's TTL.
redis.pcall('SET', KEYS[1], ARGV[2] .. string.sub(value, #owner_prefix), 'KEEPTTL')
return {1, false}
