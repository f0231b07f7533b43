-- Close the tables that default privileges have opened to an HTTP API. A comment on each table
-- records this, so that privileges that are granted later are kept.
DO $$
DECLARE
  _table record;
  _comment text;
BEGIN
  FOR _table IN
{exposed_tables}
  LOOP
    CONTINUE WHEN NOT pg_has_role(_table.relowner, 'USAGE');
    -- Concurrent changes to a table's privileges would fail. This is the lock of setup.sql.
    PERFORM pg_advisory_xact_lock(hashtextextended('aiodlock', 0));
    EXECUTE _table.revocation;
    _comment := concat_ws(' ', _table.old_comment, '{note}');
    EXECUTE concat('COMMENT ON TABLE ', _table.full_name, ' IS ', quote_literal(_comment));
    -- The server always sends this level to the client.
    RAISE INFO USING
      MESSAGE = concat('closed a table to the HTTP API with: ', _table.revocation),
      HINT = concat('To undo this, run: ', _table.undo);
  END LOOP;
END $$;
