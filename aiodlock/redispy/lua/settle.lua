-- Finish acquiring a lock. claim.lua stored a temporary value (the claim) in the lock key. Replace
-- the claim with the caller's real token, and set the TTL that the caller asked for.
--
-- KEYS:
--   lock_key  string
-- ARGV:
--   claim     the temporary value
--   token     the caller's real token
--   ttl_ms    TTL of the lock, or "" for no expiry
--
-- Returns:
--   1  The key held the claim, and now holds the token.
--   2  The key already holds the token. Usually this request is a retry, and an earlier attempt
--      succeeded. It is also possible that the claim expired, and another client then acquired the
--      lock with the same token.
--   0  The key holds neither the claim nor the token.

local lock_key = KEYS[1]
local claim, token, ttl_ms = ARGV[1], ARGV[2], ARGV[3]

local value = redis.pcall('GET', lock_key)
if value == claim then
  if ttl_ms == '' then
    redis.call('SET', lock_key, token)
  else
    redis.call('SET', lock_key, token, 'PX', ttl_ms)
  end
  return 1
end
return value == token and 2 or 0
