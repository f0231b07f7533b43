-- Store the caller's fencing token in the fence key, unless the key already holds an equal or
-- greater token.
--
-- KEYS[1]  fence (string): "<fencing token>/<claim ID>"; never expires
-- ARGV[1]  fencing token, in decimal without leading zeros
-- ARGV[2]  claim ID: a random value that lets the script recognize a request that was sent twice
--
-- Returns nil if the claim succeeded. Otherwise returns the stored token, which is greater than or
-- equal to ARGV[1].

local stored = redis.call('GET', KEYS[1])
if stored then
  if stored == ARGV[1] .. '/' .. ARGV[2] then
    return false
  end
  local token = string.match(stored, '^([1-9]%d*)/')
  if not token then
    return redis.error_reply('ERR the fence key contains other data instead of a fencing token')
  end
  -- Lua numbers are not exact above 2^53, so compare the tokens as strings. Tokens have no leading
  -- zeros, so a longer string is always a greater number.
  if #token > #ARGV[1] or (#token == #ARGV[1] and token >= ARGV[1]) then
    return token
  end
end
redis.call('SET', KEYS[1], ARGV[1] .. '/' .. ARGV[2])
return false
