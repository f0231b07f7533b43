-- Store the caller's fencing token in the fence key, unless the key already holds an equal or
-- greater token.
--
-- KEYS:
--   fence_key  string: "<fencing token>/<claim ID>"; never expires
-- ARGV:
--   token      fencing token, in decimal without leading zeros
--   claim_id   a random value that lets the script recognize a request that was sent twice
--
-- Returns nil if the claim succeeded. Otherwise returns the stored token, which is greater than or
-- equal to `token`.

local fence_key = KEYS[1]
local token, claim_id = ARGV[1], ARGV[2]

local stored = redis.call('GET', fence_key)
if stored then
  if stored == token .. '/' .. claim_id then
    return false
  end
  local stored_token = string.match(stored, '^([1-9]%d*)/')
  if not stored_token then
    return redis.error_reply('ERR the fence key contains other data instead of a fencing token')
  end
  -- Lua numbers are not exact above 2^53, so compare the tokens as strings. Tokens have no leading
  -- zeros, so a longer string is always a greater number.
  if #stored_token > #token or (#stored_token == #token and stored_token >= token) then
    return stored_token
  end
end
redis.call('SET', fence_key, token .. '/' .. claim_id)
return false
