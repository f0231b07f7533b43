-- Replace the lock's value with a ticket, which is a value that lets another process take over the
-- lease (see adopt.lua).
--
-- Anyone who knows the ticket can take over the lease, so the ticket must be secret. It contains a
-- new owner token, because other clients may have seen the old one in a Pub/Sub notification. The
-- "0" before the fencing token distinguishes a ticket from a lease value.
--
-- KEYS[1]  lock (string)
-- ARGV[1]  lease value: "<owner token>/<fencing token>"
-- ARGV[2]  ticket value: "<new owner token>/0<fencing token>"
-- ARGV[3]  ticket TTL in ms; replaces the lock's TTL, whether shorter or longer
--
-- Returns:
--   {1, nil}                The ticket was stored, by this call or by an earlier attempt.
--   {0, lock value or nil}  The caller does not hold the lock. Nothing was changed.

-- include truncate

local value = redis.call('GET', KEYS[1])
if value == ARGV[1] then
  redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
elseif value ~= ARGV[2] then
  return {0, truncate(value)}
end
return {1, false}
