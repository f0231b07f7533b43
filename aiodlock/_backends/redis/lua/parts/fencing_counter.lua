-- Functions for the fencing counter, which stores the last fencing token that was issued to any
-- lock in the hash slot. The including script must define `counter_key`.
--
-- A counter per name would use memory for every name of the last day. A single counter would not
-- work on Redis Cluster, where a script can access only one hash slot.

-- Return the last fencing token. Return 0 if the counter does not exist, or nil if it is invalid.
--
-- A valid counter is an integer below 9 * 10^15. This limit is just under 2^53, above which Lua
-- numbers lose precision and tokens could repeat. Tokens are based on the server's Unix time in
-- microseconds, so they will not reach the limit until the year 2255.
local function read_counter()
  local counter = redis.pcall('GET', counter_key)
  -- A WRONGTYPE error means that the counter is invalid, so the function returns nil below. Any
  -- other error, such as a denied permission, must end the script. Repeat the command without pcall
  -- to raise that error.
  if type(counter) == 'table' and not string.find(tostring(counter.err), 'WRONGTYPE', 1, true) then
    counter = redis.call('GET', counter_key)
  end
  if not counter then
    return 0
  end
  if type(counter) == 'string' and #counter <= 16 and string.find(counter, '^%d+$') then
    counter = tonumber(counter)
    return counter < 9e15 and counter or nil
  end
end

-- Store the last fencing token until one day (86400 s) after the time that it represents, or after
-- `from_us` if that is given. If the clock has been set back, the token is in the future, and the
-- counter must last until the clock has caught up with it.
local function write_counter(fencing_str, from_us)
  local expires_at_s = math.floor((from_us or fencing_str) / 1000000) + 86400
  redis.call('SET', counter_key, fencing_str, 'EXAT', string.format('%.0f', expires_at_s))
end

local function invalid_counter_error()
  return redis.error_reply('WRONGTYPE Invalid fencing counter ' .. counter_key)
end
