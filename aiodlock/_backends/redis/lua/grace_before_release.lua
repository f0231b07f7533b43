-- During a grace period, stop a release from handing the lock off to the next waiter. With the
-- `failover_grace` option, the client prepends this code to the main script, which is release.lua
-- or shared_release.lua.
--
-- A hand-off issues a fencing token that is based on the server's clock. If that clock is behind
-- the previous primary's, the token could be lower than one that the previous primary issued. This
-- code therefore deletes the queue of waiters, so that the main script finds no one to hand the
-- lock off to. The waiters join the queue again after the grace period.
--
-- Takes the keys and arguments of the main script, plus those listed in grace_term.lua.

do
  local function is_grace_period()
-- include grace_term

    return grace_left_ms > 0
  end

  -- The queue is KEYS[3] in the main script, but KEYS[4] here. The client puts an extra key for
  -- grace_term.lua at the front of KEYS, and that key has not been removed yet.
  local queue_key = KEYS[4]
  if redis.call('EXISTS', queue_key) == 0 then
    -- No one is waiting, so this release cannot grant the lock to anyone. Skip the check for a
    -- grace period. Remove the key and the two arguments that were added for grace_term.lua,
    -- because the main script does not take them.
    table.remove(KEYS, 1)
    table.remove(ARGV)
    table.remove(ARGV)
  else
    -- The holder must be able to release the lock even if the check fails, for example because the
    -- user may not run INFO. If the check fails, assume that a grace period is in progress.
    local _, result_or_error = pcall(is_grace_period)
    if result_or_error then
      redis.call('DEL', queue_key)
    end
  end
end

