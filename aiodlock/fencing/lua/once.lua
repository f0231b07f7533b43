-- Claim an idempotency key, permanently or for a limited time, unless it is already claimed.
--
-- KEYS[1]  idempotency key (string): holds the ID of the claim that succeeded
-- ARGV[1]  claim ID: a random value that lets the script recognize a request that was sent twice
-- ARGV[2]  TTL of the claim in ms, or 0 for no expiry
--
-- Returns 1 if this claim succeeded, or 0 if another claim came first.

local stored = redis.call('GET', KEYS[1])
if stored then
  return stored == ARGV[1] and 1 or 0
end
if ARGV[2] == '0' then
  redis.call('SET', KEYS[1], ARGV[1])
else
  redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
end
return 1
