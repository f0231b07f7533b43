-- Acquire a lock if it is free. Also report success if an earlier attempt of the same request has
-- already acquired the lock.
--
-- KEYS:
--   lock_key  string
-- ARGV:
--   claim     the value to store in the key, which is unique to this acquisition
--   ttl_ms    TTL of the claim
--
-- Returns:
--   {1, remaining ms}  Acquired.
--   {0, remaining ms}  Another owner holds the lock. The time is -1 if the key has no TTL.

local lock_key = KEYS[1]
local claim, ttl_ms = ARGV[1], ARGV[2]

if redis.call('SET', lock_key, claim, 'NX', 'PX', ttl_ms) then
  return {1, tonumber(ttl_ms)}
end
-- GET fails if the key is not a string. Use pcall to ignore that error and report the lock as held,
-- which is how redis-py's lock treats such a key.
if redis.pcall('GET', lock_key) == claim then
  redis.call('PEXPIRE', lock_key, ttl_ms)
  return {1, tonumber(ttl_ms)}
end
return {0, redis.call('PTTL', lock_key)}
