-- Claim a resource if the fencing token is greater than the stored one.
--
-- KEYS[1]  fence (string): "<fencing token>/<claim ID>"; never expires
-- ARGV[1]  fencing token, in decimal without leading zeros
-- ARGV[2]  claim ID, which identifies a retry of the same claim after a lost reply
--
-- Returns nil if the claim succeeded, or else the stored token, which is equal or greater.

local stored = redis.call('GET', KEYS[1])
if stored then
  if stored == ARGV[1] .. '/' .. ARGV[2] then
    return false
  end
  local token = string.match(stored, '^([1-9]%d*)/')
  if not token then
    return redis.error_reply('ERR the fence key holds something that is not a fence')
  end
  -- Compare as strings, because Lua numbers are not exact above 2^53.
  if #token > #ARGV[1] or (#token == #ARGV[1] and token >= ARGV[1]) then
    return token
  end
end
redis.call('SET', KEYS[1], ARGV[1] .. '/' .. ARGV[2])
return false
