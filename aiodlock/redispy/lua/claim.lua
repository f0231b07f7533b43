-- Acquire a lock if it is free, or if an earlier attempt of this request already acquired it.
--
-- KEYS[1]  lock (string)
-- ARGV[1]  claim: a value for the key that is unique to this acquisition
-- ARGV[2]  TTL in ms
--
-- Returns:
--   {1, remaining ms}  Acquired.
--   {0, remaining ms}  Another owner holds the lock. The time is -1 if the key has no TTL.

if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then
  return {1, tonumber(ARGV[2])}
end
-- Use pcall so that a key of another type counts as a held lock, as it does for SET NX.
if redis.pcall('GET', KEYS[1]) == ARGV[1] then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  return {1, tonumber(ARGV[2])}
end
return {0, redis.call('PTTL', KEYS[1])}
