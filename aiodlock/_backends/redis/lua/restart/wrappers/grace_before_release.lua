-- During a grace period, stop a release from handing the lock off to the next waiter. With the
-- `failover_grace` option, the client prepends this code to the main script, which is release.lua
-- or shared_release.lua.
--
-- A hand-off issues a fencing token that is based on the server's clock. If that clock is behind
-- the previous primary's, the token could be lower than one that the previous primary issued. This
-- code therefore deletes the queue of waiters, so that the main script finds no one to hand the
-- lock off to. The waiters join the queue again after the grace period.
--
-- Takes the keys and arguments of the main script, plus those listed in grace_args.lua.

do
  -- include restart/parts/grace_args

  local queue_key = KEYS[3]

  -- If no one is waiting, this release cannot grant the lock to anyone, so skip the check for a
  -- grace period.
  if redis.call('EXISTS', queue_key) == 1 then
    local function is_grace_period()
      -- include restart/parts/grace_term

      return grace_left_ms > 0
    end

    -- The holder must be able to release the lock even if the check fails, for example because the
    -- user may not run INFO. If the check fails, assume that a grace period is in progress.
    local _, result_or_error = pcall(is_grace_period)
    if result_or_error then
      redis.call('DEL', queue_key)
    end
  end
end

