DO $aiodlock$
DECLARE
  _original_path text := current_setting('search_path');
BEGIN

-- Serialize the setup, because several processes may run it at the same time.
PERFORM pg_advisory_xact_lock(hashtextextended('aiodlock', 0));

-- Reuse an installation that is already on the search path. A second installation in an earlier
-- schema would hide the existing leases.
PERFORM set_config('search_path', CAST(CAST(relnamespace AS regnamespace) AS text), true)
FROM pg_class WHERE oid = to_regclass('aiodlock_lease');

{definitions}
-- Restore the search path, because the caller's transaction may continue.
PERFORM set_config('search_path', _original_path, true);
END $aiodlock$;
