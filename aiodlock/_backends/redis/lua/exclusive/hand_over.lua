-- Replace the lock's value with a ticket, which is a value that lets another process take over the
-- lease (see adopt.lua).
--
-- Anyone who knows the ticket can take over the lease, so the ticket must be secret. It contains a
-- new owner token, because other clients may have seen the old one in a Pub/Sub notification. The
-- "0" before the fencing token distinguishes a ticket from a lease value.
--
-- KEYS:
--   lock_key       string
-- ARGV:
--   lease_value    "<owner token>/<fencing token>"
--   ticket_value   "<new owner token>/0<fencing token>"
--   ticket_ttl_ms  replaces the lock's TTL, whether shorter or longer
--
-- Returns:
--   {1, nil}                The ticket was stored, by this call or by an earlier attempt.
--   {0, lock value or nil}  The caller does not hold the lock. Nothing was changed.

local lock_key = KEYS[1]
local lease_value, ticket_value, ticket_ttl_ms = ARGV[1], ARGV[2], ARGV[3]

-- include parts/truncate

local value = redis.call('GET', lock_key)
if value == lease_value then
  redis.call('SET', lock_key, ticket_value, 'PX', ticket_ttl_ms)
elseif value ~= ticket_value then
  return {0, truncate(value)}
end
return {1, false}
