-- Lets a lease wait for whoever comes with its ticket, in place of its holder.
--
-- The ticket's value has an owner token of its own, which is in no message.
--
-- KEYS  1 lock (string)
-- ARGV  1 value of the lease: owner token/fencing token
--       2 value of its ticket: another owner token/0fencing token
--       3 how long it waits, ms: the life of the lock becomes shorter or longer
--
-- Returns  {1, nil}: it waits, by this call or by an earlier copy of it
--          {0, value in the lock or nil}: it is not ours; nothing was changed

local value = redis.call('GET', KEYS[1])
if value == ARGV[1] then
  redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
elseif value ~= ARGV[2] then
  return {0, value}
end
return {1, false}
