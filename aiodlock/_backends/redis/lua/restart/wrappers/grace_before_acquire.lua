-- Refuse to grant a lock during a grace period. With the `failover_grace` option, the client puts
-- this code in front of acquire.lua, adopt.lua, run_once.lua and shared_acquire.lua.
--
-- Takes the keys and arguments of the main script, plus those listed in grace_args.lua.
--
-- Returns the error "GRACEPERIOD <remaining ms>" during a grace period.

do
  -- include restart/parts/grace_args
  -- include restart/parts/grace_term

  -- The last key is the cached result only if the main script is run_once.lua.
  local queue_key, last_key = KEYS[3], KEYS[#KEYS]

  -- Make an exception for a `once` call whose result is already cached, because that call returns
  -- the result without acquiring the lock.
  if grace_left_ms > 0
    and not (string.sub(last_key, -7) == ':result' and redis.call('EXISTS', last_key) == 1) then
    -- Holders need the grace period to restore any leases that the server lost. The queue may still
    -- contain earlier waiters, so delete it. Otherwise, a release could grant the lock to one of
    -- those waiters before the holder has restored its lease.
    redis.call('DEL', queue_key)
    return redis.error_reply(string.format('GRACEPERIOD %.0f', grace_left_ms))
  end
end

