-- Hosts that serve a schema over HTTP, such as Supabase, use default privileges to open every new
-- table to the roles of that API. Return the tables that are open to them only for that reason,
-- each with the statements that close it and open it again.
--
-- Omit a table if its owner has decided who may use it. That is so if it has row-level security, if
-- the privileges of any API role differ from the defaults, or if it was closed before.
WITH api_roles AS (
  SELECT oid AS grantee, quote_ident(rolname) AS role FROM pg_roles
  WHERE rolname = ANY (string_to_array('{roles}', ',')) AND rolname <> current_user
)
SELECT concat('REVOKE ALL ON ', full_name, ' FROM ', roles, ';') AS revocation,
  undo, full_name, relowner, old_comment
FROM unnest(string_to_array({tables}, ',')) AS tables (name)
  JOIN pg_class ON pg_class.oid = to_regclass(name),
  concat(CAST(relnamespace AS regnamespace), '.', quote_ident(relname)) AS full_name,
  obj_description(pg_class.oid, 'pg_class') AS old_comment,
  LATERAL (
    SELECT array_agg(CAST(item AS text)) AS granted,
      string_agg(DISTINCT role, ', ' ORDER BY role) AS roles
    FROM aclexplode(relacl) AS item JOIN api_roles USING (grantee)
    WHERE grantee <> relowner
  ) AS table_privileges,
  LATERAL (
    SELECT array_agg(CAST(item AS text)) AS by_default
    FROM (
      -- Merge the defaults of the database and the schema, as PostgreSQL does for a new table.
      SELECT grantor, grantee, privilege_type, bool_or(is_grantable)
      FROM pg_default_acl, aclexplode(defaclacl) JOIN api_roles USING (grantee)
      WHERE grantee <> relowner AND defaclrole = relowner AND defaclobjtype = 'r'
        AND defaclnamespace IN (0, relnamespace)
      GROUP BY grantor, grantee, privilege_type
    ) AS item
  ) AS default_privileges,
  LATERAL (
    SELECT count(*) > 0 AS has_column_grants
    FROM pg_attribute, aclexplode(attacl) JOIN api_roles USING (grantee)
    WHERE attrelid = pg_class.oid
  ) AS column_privileges,
  LATERAL (
    SELECT string_agg(statement, ' ' ORDER BY statement) AS undo
    FROM (
      SELECT concat('GRANT ', string_agg(privilege_type, ', '), ' ON ', full_name, ' TO ', role,
        CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END, ';') AS statement
      FROM aclexplode(relacl) JOIN api_roles USING (grantee)
      WHERE grantee <> relowner
      GROUP BY role, is_grantable
    ) AS statements
  ) AS grants
WHERE granted <@ by_default AND granted @> by_default
  AND NOT has_column_grants
  -- REVOKE would fail if an API role has used its grant option.
  AND NOT EXISTS (
    SELECT FROM aclexplode(relacl) JOIN api_roles ON api_roles.grantee = grantor
    WHERE grantor <> relowner
  )
  AND NOT relrowsecurity
  AND strpos(coalesce(old_comment, ''), '{note}') = 0
