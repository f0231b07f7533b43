-- Finish acquiring a lock. claim.lua stored a temporary value (the claim) in the lock key. Replace
-- the claim with the caller's real token, and set the TTL that the caller asked for.
--
-- KEYS[1]  lock (string)
-- ARGV[1]  claim: the temporary value
-- ARGV[2]  token
-- ARGV[3]  TTL in ms, or "" for no expiry
--
-- Returns:
--   1  The key held the claim, and now holds the token.
--   2  The key already holds the token. Usually this request is a retry, and an earlier attempt
--      succeeded. It is also possible that the claim expired, and another client then acquired the
--      lock with the same token.
--   0  The key holds neither the claim nor the token.

local value = redis.pcall('GET', KEYS[1])
if value == ARGV[1] then
  if ARGV[3] == '' then
    redis.call('SET', KEYS[1], ARGV[2])
  else
    redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
  end
  return 1
end
return value == ARGV[2] and 2 or 0
