-- Tell a client that does not use the record of leases yet that the lock's hash slot has one (see
-- record.lua). Such a client puts this code in front of inspect.lua.
--
-- Returns {-1} if the client must repeat the call with the record.

do
  local counter_key = KEYS[2]

  if redis.call('PTTL', counter_key) == -1 then
    return {-1}
  end
end

