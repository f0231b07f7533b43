-- Refuse to extend a lease just after a failover. With the `failover_grace` option, the client puts
-- this code in front of the main script, which is extend.lua or shared_extend.lua.
--
-- Just after a Sentinel failover, some clients may still be using the previous primary, which does
-- not see extensions made on this server. The lease could expire on the previous primary, and one
-- of those clients could then acquire the lock while the holder is still using it.
--
-- Takes the keys and arguments of the main script, plus those listed in grace_args.lua.
--
-- Returns a NEWPRIMARY error until all clients have had time to switch to this server.

do
  -- include restart/parts/grace_args
  -- include restart/parts/grace_term

  if window_left_ms > 0 then
    return redis.error_reply(string.format(
      'NEWPRIMARY A grace period has just started, so leases cannot be extended for another %.0f ms',
      window_left_ms))
  end
end

