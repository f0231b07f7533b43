-- Takes over a lease that waits for whoever comes with its ticket. It never takes a free lock.
--
-- KEYS, ARGV 1 to 4 and what it returns: as acquire.lua, which goes on where no such lease waits: an
--       earlier copy of this call may have got it
-- ARGV  5 value of the ticket: owner token/0fencing token

local current_value = redis.call('GET', KEYS[1])
if not current_value then
  return {0, '', 0, -1, 0}
end
if current_value == ARGV[5] and not redis.call('ZSCORE', KEYS[4], '!' .. ARGV[1]) then
  local time = redis.call('TIME')
  local last_fencing_token = tonumber(redis.call('GET', KEYS[2]) or 0) or 0
  local fencing_str = string.format('%.0f',
    math.max(last_fencing_token + 1, time[1] * 1000000 + time[2]))
  redis.call('SET', KEYS[2], fencing_str, 'EX', 86400)
  redis.call('SET', KEYS[1], ARGV[1] .. '/' .. fencing_str, 'PX', ARGV[2])
  return {1, tonumber(fencing_str), tonumber(ARGV[2]), 0}
end

-- include acquire
