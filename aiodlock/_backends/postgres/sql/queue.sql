-- Who gets a name next. Three row locks decide it, the same that foreign keys use:
--
--   FOR NO KEY UPDATE  every call, first of all: one at a time for each name
--   FOR KEY SHARE      the guard, in the user's transaction: it is in the way of the next line only
--   FOR UPDATE         a grant; with SKIP LOCKED, so a guard makes it fail, not wait
--
-- Times are clock_timestamp(), for now() is older than the wait for the row.

CREATE OR REPLACE FUNCTION aiodlock_v1_now_us() RETURNS int8 LANGUAGE sql AS $$
  SELECT (date_part('epoch', clock_timestamp()) * 1e6)::int8
$$;

CREATE OR REPLACE FUNCTION aiodlock_v1_after(_ms int8) RETURNS timestamptz LANGUAGE sql AS $$
  SELECT clock_timestamp() + _ms * interval '1 ms'
$$;

CREATE OR REPLACE FUNCTION aiodlock_v1_left_s(_ends timestamptz) RETURNS float8 LANGUAGE sql AS $$
  SELECT date_part('epoch', _ends - clock_timestamp())
$$;

-- When a name that is used now may be purged. In whole hours, for that column has an index.
CREATE OR REPLACE FUNCTION aiodlock_v1_tomorrow() RETURNS timestamptz LANGUAGE sql AS $$
  SELECT to_timestamp((floor(date_part('epoch', now()) / 3600) + 25) * 3600)
$$;

-- Makes a holder, if the name is free (or waits for this ticket) and not guarded. Returns its
-- value, else NULL. The clock keeps fencing tokens growing after the row was purged.
CREATE OR REPLACE FUNCTION aiodlock_v1_grant(
  _name text, _token text, _ends timestamptz, _ticket text = NULL
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  _fence int8;
BEGIN
  IF aiodlock_v1_tail(_token) <> '' THEN
    RETURN aiodlock_v1_seat(_name, _token, _ends);
  END IF;
  SELECT greatest(fence + 1, aiodlock_v1_now_us()) INTO _fence FROM aiodlock_lease
  WHERE name = _name AND seat = '' AND (ends <= clock_timestamp() OR value = _ticket)
  FOR UPDATE SKIP LOCKED;
  IF FOUND THEN
    UPDATE aiodlock_lease
    SET value = _token || '/' || _fence, fence = _fence, ends = _ends,
        purge_at = aiodlock_v1_tomorrow()
    WHERE name = _name AND seat = '';
  END IF;
  RETURN _token || '/' || _fence;
END $$;

-- Whether nobody holds, guards or waits. If so, only the row of the name is left.
CREATE OR REPLACE FUNCTION aiodlock_v1_clear(_name text) RETURNS bool LANGUAGE plpgsql AS $$
BEGIN
  PERFORM aiodlock_v1_sweep(_name);
  PERFORM FROM aiodlock_lease WHERE name = _name AND seat = '' AND ends <= clock_timestamp()
  FOR UPDATE SKIP LOCKED;
  RETURN FOUND AND (aiodlock_v1_head(_name)).token IS NULL
    AND NOT EXISTS (SELECT FROM aiodlock_lease WHERE name = _name AND seat > '');
END $$;

CREATE OR REPLACE FUNCTION aiodlock_v1_leave(_name text, VARIADIC _tokens text[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  _removed_count int;
BEGIN
  DELETE FROM aiodlock_waiter WHERE token = ANY (_tokens);
  IF FOUND THEN
    GET DIAGNOSTICS _removed_count = ROW_COUNT;
    UPDATE aiodlock_lease SET waiters = waiters - _removed_count WHERE name = _name AND seat = '';
  END IF;
END $$;

-- The first live waiter. The dead ones before it leave; one further back may only be slow.
CREATE OR REPLACE FUNCTION aiodlock_v1_head(_name text, OUT _head aiodlock_waiter)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT * INTO _head FROM aiodlock_waiter WHERE name = _name ORDER BY place LIMIT 1;
  IF _head.ends <= clock_timestamp() THEN
    SELECT * INTO _head FROM aiodlock_waiter WHERE name = _name AND ends > clock_timestamp()
    ORDER BY place LIMIT 1;
    PERFORM aiodlock_v1_leave(_name, VARIADIC ARRAY(
      SELECT token FROM aiodlock_waiter WHERE name = _name AND (place < _head.place) IS NOT FALSE));
  END IF;
END $$;

-- A message to a waiter: its value, or with the fencing token 0 only that it is to ask again.
CREATE OR REPLACE FUNCTION aiodlock_v1_tell(_value text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  PERFORM pg_notify('aiodlock_' || split_part(_value, ':', 2), _value);
  RETURN _value;
END $$;

-- Hands the name to the waiters who may have it now, in their order. Returns the messages.
-- With _wakes, a head who cannot have it is told to ask: so it learns how long that will take.
CREATE OR REPLACE FUNCTION aiodlock_v1_let_in(_name text, _wakes bool = false)
RETURNS text[] LANGUAGE plpgsql AS $$
DECLARE
  _head aiodlock_waiter;
  _value text;
  _notified text[] := '{}';
BEGIN
  FOR _admitted_count IN 0..50 LOOP
    _head := aiodlock_v1_head(_name);
    EXIT WHEN _head.token IS NULL;
    -- It holds for as long as it counts as alive. More than 6 s: the clock was set back.
    _value := CASE WHEN _admitted_count < 50 THEN
      aiodlock_v1_grant(_name, _head.token, least(_head.ends, aiodlock_v1_after(6000))) END;
    IF _value IS NULL THEN
      EXIT WHEN NOT (_admitted_count = 50 OR _admitted_count = 0 AND _wakes);
      RETURN _notified || aiodlock_v1_tell(_head.token || '/0');  -- Its poll goes on from here.
    END IF;
    PERFORM aiodlock_v1_leave(_name, _head.token);
    _notified := _notified || aiodlock_v1_tell(_value);
    EXIT WHEN aiodlock_v1_tail(_head.token) IN ('', 'w');
  END LOOP;
  RETURN _notified;
END $$;
