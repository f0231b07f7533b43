DO $aiodlock$
DECLARE
  _original_path text := current_setting('search_path');
BEGIN

-- Several processes may run this at once.
PERFORM pg_advisory_xact_lock(hashtextextended('aiodlock', 0));

-- Reuse an installation that is already on the search path. A second one in an earlier schema
-- would hide its leases.
PERFORM set_config('search_path', CAST(CAST(relnamespace AS regnamespace) AS text), true)
FROM pg_class WHERE oid = to_regclass('aiodlock_lease');

{definitions}
PERFORM set_config('search_path', _original_path, true);  -- The caller's transaction may continue.
END $aiodlock$;
