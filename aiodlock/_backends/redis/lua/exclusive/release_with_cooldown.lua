-- Release a lease and start a cooldown, during which no client can acquire the lock.
--
-- A retried or delayed request from the former holder must not extend or delete the lock key during
-- the cooldown. The script therefore replaces the owner token in the key with a cooldown token,
-- which belongs to no client. Waiters stay in the queue, and find the lock free when they poll
-- after the cooldown.
--
-- KEYS:
--   lock_key        string
--   alive_key       zset, as in acquire.lua. Optional. If given, the script adds a tombstone to
--                   this set. For TOMBSTONE_TTL_MS, the tombstone makes the server reject delayed
--                   acquire requests that have this owner token.
-- ARGV:
--   token           owner token
--   cooldown_token  replaces the owner token in the lock key
--   cooldown_ms     cooldown from now; replaces the lock's TTL, whether shorter or longer
--
-- Returns:
--   {1, nil}         Released.
--   {2, nil}         The lock was already free.
--   {0, lock value}  The lock has another owner or is already in cooldown. It was not changed.

local lock_key, alive_key = KEYS[1], KEYS[2]
local token, cooldown_token, cooldown_ms = ARGV[1], ARGV[2], ARGV[3]

-- include parts/clock
-- include parts/constants
-- include parts/extend_ttl
-- include parts/truncate

-- GET fails if the lock key has the wrong Redis type. Even then, the script must add the tombstone
-- to `alive_key`, so that delayed acquire requests are rejected. Catch the error with pcall, and
-- return it after that step.
local value = redis.pcall('GET', lock_key)
local owner_prefix = token .. '/'

if alive_key then
  local _, now_ms = read_clock()
  redis.pcall('ZADD', alive_key, string.format('%.0f', now_ms + TOMBSTONE_TTL_MS), '!' .. token)
  extend_ttl(alive_key, TOMBSTONE_TTL_MS)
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
redis.call('PEXPIRE', lock_key, cooldown_ms)
-- A server that is out of memory rejects SET, so use pcall to ignore that error. The cooldown
-- applies even if SET fails, because the PEXPIRE above has already set the key's TTL.
redis.pcall('SET', lock_key, cooldown_token .. string.sub(value, #owner_prefix), 'KEEPTTL')
return {1, false}
