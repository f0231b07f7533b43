-- Columns that change often are not indexed, and pages are kept half empty. This allows heap-only
-- tuple (HOT) updates, whose old row versions are reclaimed without VACUUM.

-- Each lock has a main row, whose seat is ''. That row also stores the lease of an exclusive lock.
-- Each holder of a read-write lock or semaphore has an extra row, whose seat is its owner token.
CREATE TABLE IF NOT EXISTS aiodlock_lease (
  name text COLLATE "C",
  seat text COLLATE "C" DEFAULT '',
  value text NOT NULL DEFAULT '',  -- "<owner token>/<fencing token>"
  ends timestamptz NOT NULL DEFAULT 'epoch',  -- The lease expires at this time.
  -- Used only in the rows of shared holders.
  most int,  -- Maximum number of holders, including this one. NULL for a reader.
  -- Used only in the main row.
  kind text NOT NULL DEFAULT '',  -- Lock type. See aiodlock_v1_kind.
  fence int8 NOT NULL DEFAULT 0,  -- Last fencing token.
  waiters int NOT NULL DEFAULT 0,  -- Stored so that polls do not have to count the waiters.
  purge_at timestamptz,
  PRIMARY KEY (name, seat)
) WITH (fillfactor = 50);

CREATE TABLE IF NOT EXISTS aiodlock_waiter (
  token text COLLATE "C" PRIMARY KEY,
  name text COLLATE "C" NOT NULL,
  place int8 GENERATED ALWAYS AS IDENTITY,  -- Order of arrival.
  came timestamptz NOT NULL DEFAULT clock_timestamp(),  -- Time of arrival.
  ends timestamptz NOT NULL,  -- The waiter expires at this time unless it polls again.
  UNIQUE (name, place)
) WITH (fillfactor = 50);

-- Cached results of `once` calls, keyed by lock name, and tombstones, keyed by owner token. A
-- tombstone rejects delayed requests of an acquisition that was already released.
CREATE TABLE IF NOT EXISTS aiodlock_note (
  about text COLLATE "C" PRIMARY KEY,  -- Lock name or owner token.
  result text,
  ends timestamptz NOT NULL
);

-- CREATE INDEX IF NOT EXISTS locks the table even if the index exists, so check first.
DO $$ BEGIN
  IF to_regclass(quote_ident(current_schema()) || '.aiodlock_note_ends') IS NULL THEN
    CREATE INDEX IF NOT EXISTS aiodlock_lease_purge_at ON aiodlock_lease (purge_at);
    CREATE INDEX IF NOT EXISTS aiodlock_note_ends ON aiodlock_note (ends);
  END IF;
END $$;
