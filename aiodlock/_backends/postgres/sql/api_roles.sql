-- Hosts that serve a schema over HTTP, such as Supabase, use default privileges to open every new
-- table to the roles of that API. Take those privileges back from aiodlock's tables.
--
-- Keep the privileges that were granted on purpose: those that differ from the defaults, and those
-- that were granted after this check. A comment on the table records that it has been checked.
DO $$
DECLARE
  _note CONSTANT text := 'aiodlock has revoked the default privileges of HTTP API roles.';
  _table regclass;
  _comment text;
  _roles text;
BEGIN
  FOR _table, _comment, _roles IN
    SELECT pg_class.oid, old_comment,
      string_agg(quote_ident(rolname), ', ')
        FILTER (WHERE granted = by_default AND NOT has_column_grants)
    FROM unnest(string_to_array('{tables}', ',')) AS tables (name)
      JOIN pg_class ON pg_class.oid = to_regclass(name)
      JOIN pg_roles ON rolname = ANY (string_to_array('{roles}', ',')),
      obj_description(pg_class.oid, 'pg_class') AS old_comment,
      LATERAL (
        SELECT array_agg(DISTINCT privilege_type ORDER BY privilege_type) AS granted
        FROM aclexplode(relacl) WHERE grantee = pg_roles.oid
      ) AS table_privileges,
      LATERAL (
        SELECT array_agg(DISTINCT privilege_type ORDER BY privilege_type) AS by_default
        FROM pg_default_acl, aclexplode(defaclacl)
        WHERE grantee = pg_roles.oid AND defaclrole = relowner AND defaclobjtype = 'r'
          AND defaclnamespace IN (0, relnamespace)
      ) AS default_privileges,
      LATERAL (
        SELECT count(*) > 0 AS has_column_grants FROM pg_attribute, aclexplode(attacl)
        WHERE attrelid = pg_class.oid AND grantee = pg_roles.oid
      ) AS column_privileges
    WHERE by_default IS NOT NULL AND pg_roles.oid <> relowner AND rolname <> current_user
      AND pg_has_role(relowner, 'USAGE')
      AND strpos(coalesce(old_comment, ''), _note) = 0
    GROUP BY pg_class.oid, old_comment
  LOOP
    -- Concurrent changes to a table's privileges would fail. This is the lock of setup.sql.
    PERFORM pg_advisory_xact_lock(hashtextextended('aiodlock', 0));
    IF _roles IS NOT NULL THEN
      EXECUTE concat('REVOKE ALL ON ', _table, ' FROM ', _roles);
    END IF;
    _comment := concat_ws(' ', _comment, _note);
    EXECUTE concat('COMMENT ON TABLE ', _table, ' IS ', quote_literal(_comment));
  END LOOP;
END $$;
