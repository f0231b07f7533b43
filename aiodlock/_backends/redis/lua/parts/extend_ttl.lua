-- Make a key last for at least `ttl_ms`, and return its remaining time in ms. Unless the TTL is a
-- small constant, also pass it as the string `ttl_str`. Some Redis versions convert large numbers
-- to exponent notation, which PEXPIRE rejects.
local function extend_ttl(key, ttl_ms, ttl_str)
  local remaining_ms = redis.call('PTTL', key)
  if remaining_ms < ttl_ms then
    redis.call('PEXPIRE', key, ttl_str or ttl_ms)
    return ttl_ms
  end
  return remaining_ms
end
