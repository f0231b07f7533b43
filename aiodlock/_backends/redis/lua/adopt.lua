-- Take over a lease that its previous holder handed over. The caller must present the ticket that
-- hand_over.lua stored in the lock key. This script never acquires a free lock.
--
-- If the lock key holds a value other than the ticket, an earlier attempt of this call may already
-- have adopted the lease. The script then continues with acquire.lua, which detects that case.
--
-- KEYS[1..4]  as in acquire.lua
-- ARGV[1..4]  as in acquire.lua
-- ARGV[5]     ticket value: "<owner token>/0<fencing token>"
--
-- Returns the same replies as acquire.lua, or {0, "", 0, -1, 0} if the lock is free.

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
