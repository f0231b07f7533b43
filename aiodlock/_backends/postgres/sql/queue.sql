-- Granting and queueing. Three row lock modes coordinate access, as they do for foreign keys.
--
--   FOR NO KEY UPDATE  Taken first by every operation, to serialize the operations on one lock.
--   FOR KEY SHARE      Taken by a guard in the user's transaction. Conflicts only with FOR UPDATE.
--   FOR UPDATE         Taken by a grant, with SKIP LOCKED so that it fails at once if guarded.
--
-- Expiry uses clock_timestamp(), because now() is fixed before any wait for a row lock.

CREATE OR REPLACE FUNCTION aiodlock_v1_now_us() RETURNS int8 LANGUAGE sql AS $$
  SELECT (date_part('epoch', clock_timestamp()) * 1e6)::int8
$$;

-- Return the time _ms milliseconds from now.
CREATE OR REPLACE FUNCTION aiodlock_v1_after(_ms int8) RETURNS timestamptz LANGUAGE sql AS $$
  SELECT clock_timestamp() + _ms * interval '1 ms'
$$;

-- Return the number of seconds until _ends.
CREATE OR REPLACE FUNCTION aiodlock_v1_left_s(_ends timestamptz) RETURNS float8 LANGUAGE sql AS $$
  SELECT date_part('epoch', _ends - clock_timestamp())
$$;

-- Return the time at which a lock that is used now may be purged. It is rounded to whole hours, so
-- that the indexed column purge_at rarely changes.
CREATE OR REPLACE FUNCTION aiodlock_v1_tomorrow() RETURNS timestamptz LANGUAGE sql AS $$
  SELECT to_timestamp((floor(date_part('epoch', now()) / 3600) + 25) * 3600)
$$;

-- Grant the lock if it is free or holds _ticket, unless it is guarded. Return the lease value, or
-- NULL. A fencing token is never less than the current time in microseconds, so tokens keep
-- increasing after the row is purged.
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

-- Remove expired holders, and return whether the lock has no holders, guards or waiters. If so,
-- only its main row remains.
CREATE OR REPLACE FUNCTION aiodlock_v1_clear(_name text) RETURNS bool LANGUAGE plpgsql AS $$
BEGIN
  PERFORM aiodlock_v1_sweep(_name);
  PERFORM FROM aiodlock_lease WHERE name = _name AND seat = '' AND ends <= clock_timestamp()
  FOR UPDATE SKIP LOCKED;
  RETURN FOUND AND (aiodlock_v1_head(_name)).token IS NULL
    AND NOT EXISTS (SELECT FROM aiodlock_lease WHERE name = _name AND seat > '');
END $$;

-- Remove waiters from the queue, and update the stored number of waiters.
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

-- Return the first live waiter, removing the expired waiters ahead of it. An expired waiter further
-- back keeps its position, as it may just be slow.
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

-- Notify a waiter and return the message. The message is the waiter's new lease value, or has the
-- fencing token 0 to make the waiter poll again.
CREATE OR REPLACE FUNCTION aiodlock_v1_tell(_value text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  PERFORM pg_notify('aiodlock_' || split_part(_value, ':', 2), _value);
  RETURN _value;
END $$;

-- Hand the lock off to the waiters that can have it now, in order and at most 50. Return the
-- notifications that were sent. If _wakes is true and no waiter is admitted, wake the first waiter
-- so that it learns how long it has to wait.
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
    -- The lease lasts until the waiter would expire, capped at 6 s in case the clock was set back.
    _value := CASE WHEN _admitted_count < 50 THEN
      aiodlock_v1_grant(_name, _head.token, least(_head.ends, aiodlock_v1_after(6000))) END;
    IF _value IS NULL THEN
      EXIT WHEN NOT (_admitted_count = 50 OR _admitted_count = 0 AND _wakes);
      -- The waiter's poll continues the work.
      RETURN _notified || aiodlock_v1_tell(_head.token || '/0');
    END IF;
    PERFORM aiodlock_v1_leave(_name, _head.token);
    _notified := _notified || aiodlock_v1_tell(_value);
    EXIT WHEN aiodlock_v1_tail(_head.token) IN ('', 'w');
  END LOOP;
  RETURN _notified;
END $$;
