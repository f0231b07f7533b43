-- Names that several may hold. An owner token ends with what it asks for: r to read, w to write,
-- s and a number for one of so many permits. That of a plain lock has no such tail.

CREATE OR REPLACE FUNCTION aiodlock_v1_tail(_token text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT ltrim(split_part(_token, ':', 3), '0123456789')
$$;

-- '' for a plain lock, r for readers and writers, s for a semaphore.
CREATE OR REPLACE FUNCTION aiodlock_v1_kind(_token text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT replace(left(aiodlock_v1_tail(_token), 1), 'w', 'r')
$$;

-- Deletes the seats that have ended. A guarded one stays, and still counts as a holder.
CREATE OR REPLACE FUNCTION aiodlock_v1_sweep(_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  DELETE FROM aiodlock_lease WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM aiodlock_lease WHERE name = _name AND seat > '' AND ends <= clock_timestamp()
    FOR UPDATE SKIP LOCKED));
END $$;

-- Gives a seat, if the newcomer and all holders allow one more. Returns its value, else NULL.
CREATE OR REPLACE FUNCTION aiodlock_v1_seat(_name text, _token text, _ends timestamptz)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  _suffix text := aiodlock_v1_tail(_token);
  _max_holders int :=
    CASE _suffix WHEN 'r' THEN NULL WHEN 'w' THEN 1 ELSE substr(_suffix, 2)::int END;
  _value text;
BEGIN
  PERFORM aiodlock_v1_sweep(_name);
  IF (SELECT count(*) >= least(min(most), _max_holders) OR bool_or(seat = _token)
      FROM aiodlock_lease WHERE name = _name AND seat > '') THEN
    RETURN NULL;
  END IF;
  UPDATE aiodlock_lease
  SET fence = greatest(fence + 1, aiodlock_v1_now_us()), purge_at = aiodlock_v1_tomorrow()
  WHERE name = _name AND seat = '' RETURNING _token || '/' || fence INTO _value;
  INSERT INTO aiodlock_lease (name, seat, value, ends, most)
  VALUES (_name, _token, _value, _ends, _max_holders);
  RETURN _value;
END $$;

-- A writer only reads from now on. Answers [ours, null, who was told] or [not ours, null].
CREATE OR REPLACE FUNCTION aiodlock_v1_downgrade(_name text, _token text)
RETURNS json LANGUAGE plpgsql AS $$
BEGIN
  UPDATE aiodlock_lease SET most = NULL
  WHERE name = _name AND seat = _token AND ends > clock_timestamp();
  IF NOT FOUND THEN
    RETURN '["not ours", null]';
  END IF;
  RETURN json_build_array('ours', NULL, aiodlock_v1_let_in(_name));
END $$;
