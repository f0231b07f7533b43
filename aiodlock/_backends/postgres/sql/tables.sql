-- The tables. Columns that change often are in no index, and pages are half empty: so an update
-- stays on its page, and needs no VACUUM.

-- One row for each name (seat ''), which is also the lease of a plain lock. Each reader, writer or
-- permit has a row more, whose seat is its owner token.
CREATE TABLE IF NOT EXISTS aiodlock_lease (
  name text COLLATE "C",
  seat text COLLATE "C" DEFAULT '',
  value text NOT NULL DEFAULT '',  -- owner token/fencing token
  ends timestamptz NOT NULL DEFAULT 'epoch',
  -- Of a seat only:
  most int,  -- how many holders it allows, itself included
  -- Of the name only:
  kind text NOT NULL DEFAULT '',  -- see aiodlock_v1_kind
  fence int8 NOT NULL DEFAULT 0,  -- the last fencing token
  waiters int NOT NULL DEFAULT 0,  -- kept here, so that no poll has to count them
  purge_at timestamptz,
  PRIMARY KEY (name, seat)
) WITH (fillfactor = 50);

CREATE TABLE IF NOT EXISTS aiodlock_waiter (
  token text COLLATE "C" PRIMARY KEY,
  name text COLLATE "C" NOT NULL,
  place int8 GENERATED ALWAYS AS IDENTITY,
  came timestamptz NOT NULL DEFAULT clock_timestamp(),
  ends timestamptz NOT NULL,  -- until when it counts as alive
  UNIQUE (name, place)
) WITH (fillfactor = 50);

-- By name, the result of a run. By owner token, a tombstone: that acquisition was given up.
CREATE TABLE IF NOT EXISTS aiodlock_note (
  about text COLLATE "C" PRIMARY KEY,
  result text,
  ends timestamptz NOT NULL
);

-- IF NOT EXISTS alone would lock tables that are in use, also where there is nothing to do.
DO $$ BEGIN
  IF to_regclass(quote_ident(current_schema()) || '.aiodlock_note_ends') IS NULL THEN
    CREATE INDEX IF NOT EXISTS aiodlock_lease_purge_at ON aiodlock_lease (purge_at);
    CREATE INDEX IF NOT EXISTS aiodlock_note_ends ON aiodlock_note (ends);
  END IF;
END $$;
