-- Acquire a lock if it is free. Also report success if an earlier attempt of the same request has
-- already acquired the lock.
--
-- KEYS[1]  lock (string)
-- ARGV[1]  claim: the value to store in the key, which is unique to this acquisition
-- ARGV[2]  TTL in ms
--
-- Returns:
--   {1, remaining ms}  Acquired.
--   {0, remaining ms}  Another owner holds the lock. The time is -1 if the key has no TTL.

if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then
  return {1, tonumber(ARGV[2])}
end
-- GET fails if the key is not a string. Use pcall to ignore that error and report the lock as held,
-- which is how redis-py's lock treats such a key.
if redis.pcall('GET', KEYS[1]) == ARGV[1] then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  return {1, tonumber(ARGV[2])}
end
return {0, redis.call('PTTL', KEYS[1])}
