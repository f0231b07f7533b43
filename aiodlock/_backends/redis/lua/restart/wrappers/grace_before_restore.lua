-- Restore a lease only in the grace period in which the client decided to do so. With the
-- `failover_grace` option, the client puts this code in front of restore.lua.
--
-- Takes the keys and arguments of the main script, plus those listed in grace_args.lua.

do
  -- include restart/parts/grace_args
  -- include restart/parts/grace_term

  local expected_marker = ARGV[8]

  if marker ~= expected_marker then
    return {2}
  end
end

