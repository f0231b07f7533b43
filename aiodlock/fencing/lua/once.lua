-- Claim an idempotency key, permanently or for a limited time, unless it is already claimed.
--
-- KEYS:
--   idempotency_key  string: holds the ID of the claim that succeeded
-- ARGV:
--   claim_id         a random value that lets the script recognize a request that was sent twice
--   ttl_ms           TTL of the claim, or 0 for no expiry
--
-- Returns 1 if this claim succeeded, or 0 if another claim came first.

local idempotency_key = KEYS[1]
local claim_id, ttl_ms = ARGV[1], ARGV[2]

local stored = redis.call('GET', idempotency_key)
if stored then
  return stored == claim_id and 1 or 0
end
if ttl_ms == '0' then
  redis.call('SET', idempotency_key, claim_id)
else
  redis.call('SET', idempotency_key, claim_id, 'PX', ttl_ms)
end
return 1
