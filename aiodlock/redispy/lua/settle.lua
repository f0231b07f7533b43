-- Replace the claim that claim.lua stored with the token and TTL that the caller requested.
--
-- KEYS[1]  lock (string)
-- ARGV[1]  claim
-- ARGV[2]  token
-- ARGV[3]  TTL in ms, or "" for no expiry
--
-- Returns:
--   1  The key held the claim, and now holds the token.
--   2  The key already holds the token. An earlier attempt wrote it, unless the claim has expired
--      and another client uses the same token.
--   0  The claim is gone.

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
