-- Operations on one lock. The caller has locked its main row and passes it as _row. Every operation
-- is safe to retry. Each returns a JSON array with a status, a value, the notifications that it
-- sent, and any further details. Trailing items may be omitted.

-- Acquire the lock, or join its queue, or refresh the caller's queue entry.
--
-- _alive_ms  Waiter TTL, or 0 to not join the queue.
-- _wish      NULL to acquire normally, 'result' to acquire only if no result is cached, or a ticket
--            value to adopt a lease that was handed over.
--
-- Returns one of
--   ["ours", lease value]  Acquired.
--   ["refused", value of the holder that expires first, notifications, its remaining seconds,
--    queue position, number of waiters, last fencing token, whether it has expired but is guarded]
--   ["kept"]               A result is cached.
--   ["taken"]              The name is in use as another type of lock.
--   ["late", lock value]   The lock does not hold the ticket.
--   ["guarded"]            The ticket is valid, but a transaction still guards the old lease.
--   ["given up"]           This is a delayed request of an acquisition that was already released.
CREATE OR REPLACE FUNCTION aiodlock_v1_acquire(
  _row aiodlock_lease, _token text, _seat text, _ttl_ms int8, _alive_ms int8, _wish text
) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
  _value text;
BEGIN
  IF EXISTS (SELECT FROM aiodlock_note WHERE about = _token) THEN
    RETURN '["given up"]';
  END IF;
  -- The caller may already be a holder.
  IF _seat <> '' OR split_part(_row.value, '/', 1) = _token THEN
    UPDATE aiodlock_lease SET ends = greatest(ends, aiodlock_v1_after(_ttl_ms))
    WHERE name = _row.name AND seat = _seat AND ends > clock_timestamp()
    RETURNING value INTO _value;
    IF FOUND THEN
      RETURN json_build_array('ours', _value);
    END IF;
  END IF;
  IF _wish = 'result' THEN
    PERFORM FROM aiodlock_note WHERE about = _row.name AND ends > clock_timestamp() FOR SHARE;
    IF FOUND THEN
      PERFORM aiodlock_v1_leave(_row.name, _token);
      RETURN '["kept"]';
    END IF;
  ELSIF _wish IS NOT NULL THEN
    IF aiodlock_v1_holder(_row) IS DISTINCT FROM _wish THEN
      RETURN json_build_array('late', aiodlock_v1_holder(_row));
    END IF;
    _value := aiodlock_v1_grant(_row.name, _token, aiodlock_v1_after(_ttl_ms), _wish);
    RETURN json_build_array(CASE WHEN _value IS NULL THEN 'guarded' ELSE 'ours' END, _value);
  END IF;
  IF _row.kind <> aiodlock_v1_kind(_token) THEN
    IF NOT aiodlock_v1_clear(_row.name) THEN
      RETURN '["taken"]';
    END IF;
    UPDATE aiodlock_lease SET kind = aiodlock_v1_kind(_token), value = '', ends = 'epoch'
    WHERE name = _row.name AND seat = '';
  END IF;
  IF _row.waiters = 0 THEN
    _value := aiodlock_v1_grant(_row.name, _token, aiodlock_v1_after(_ttl_ms));
    IF _value IS NOT NULL THEN
      RETURN json_build_array('ours', _value);
    END IF;
  END IF;
  RETURN aiodlock_v1_wait(_row, _token, _ttl_ms, _alive_ms);
END $$;

-- Continue aiodlock_v1_acquire for a lock that has holders or waiters.
CREATE OR REPLACE FUNCTION aiodlock_v1_wait(
  _row aiodlock_lease, _token text, _ttl_ms int8, _alive_ms int8
) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
  _first_to_expire aiodlock_lease := _row;
  _head text;
  _value text;
  _notified text[];
BEGIN
  IF _alive_ms > 0 THEN
    UPDATE aiodlock_waiter SET ends = aiodlock_v1_after(_alive_ms) WHERE token = _token;
    IF NOT FOUND THEN
      INSERT INTO aiodlock_waiter (token, name, ends)
      VALUES (_token, _row.name, aiodlock_v1_after(_alive_ms));
      UPDATE aiodlock_lease SET waiters = waiters + 1 WHERE name = _row.name AND seat = '';
    END IF;
  END IF;
  IF _row.ends <= clock_timestamp() THEN  -- The lock is free, or is a shared lock.
    IF (aiodlock_v1_head(_row.name)).token <> _token THEN
      _notified := aiodlock_v1_let_in(_row.name);
    END IF;
    -- If the caller was just admitted along with other waiters, give it the full TTL.
    UPDATE aiodlock_lease SET ends = aiodlock_v1_after(_ttl_ms)
    WHERE name = _row.name AND seat IN ('', _token) AND value = ANY (_notified)
      AND split_part(value, '/', 1) = _token
    RETURNING value INTO _value;
    IF NOT FOUND AND coalesce((aiodlock_v1_head(_row.name)).token, _token) = _token THEN
      _value := aiodlock_v1_grant(_row.name, _token, aiodlock_v1_after(_ttl_ms));
    END IF;
    IF _value IS NOT NULL THEN
      PERFORM aiodlock_v1_leave(_row.name, _token);
      RETURN json_build_array('ours', _value, _notified || aiodlock_v1_let_in(_row.name));
    END IF;
    SELECT * INTO _first_to_expire FROM aiodlock_lease WHERE name = _row.name
    ORDER BY seat = '', ends LIMIT 1;
  END IF;
  _head := (aiodlock_v1_head(_row.name)).token;
  SELECT * INTO _row FROM aiodlock_lease WHERE name = _row.name AND seat = '';
  RETURN json_build_array(
    'refused', _first_to_expire.value, _notified,
    -- An expired holder that remains is guarded. The end of a guarding transaction sends no
    -- notification, so report 50 ms to make the first waiter poll frequently.
    CASE WHEN _first_to_expire.ends > clock_timestamp()
      THEN aiodlock_v1_left_s(_first_to_expire.ends) ELSE 0.05 END,
    -- Only the first waiter needs its exact position. Counting would make long queues slow.
    CASE WHEN _alive_ms = 0 THEN -1 WHEN _head = _token THEN 0 ELSE 1 END,
    _row.waiters, _row.fence, _first_to_expire.ends <= now());
END $$;

-- Return the value of an exclusive lock's current lease, or NULL if the lock is free.
CREATE OR REPLACE FUNCTION aiodlock_v1_holder(_row aiodlock_lease) RETURNS text LANGUAGE sql AS $$
  SELECT CASE WHEN _row.ends > clock_timestamp() THEN _row.value END
$$;

-- Release a lock or leave its queue. If _keep_ms is positive, start a cooldown of that length under
-- the cooldown token _nobody. If _tombstone_ms is positive, reject delayed requests for that long.
-- Return ["ours", null, notifications] or ["not ours", lock value, notifications].
CREATE OR REPLACE FUNCTION aiodlock_v1_release(
  _row aiodlock_lease, _token text, _seat text, _keep_ms int8, _tombstone_ms int8, _nobody text
) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
  _was_owned bool;
  _notified text[];
BEGIN
  IF _tombstone_ms > 0 THEN
    INSERT INTO aiodlock_note VALUES (_token, NULL, aiodlock_v1_after(_tombstone_ms))
    ON CONFLICT DO NOTHING;
  END IF;
  UPDATE aiodlock_lease SET ends = 'epoch'
  WHERE name = _row.name AND seat = _seat AND ends > clock_timestamp()
    AND _token IN (value, split_part(value, '/', 1));
  _was_owned := FOUND;
  IF _seat <> '' THEN
    PERFORM aiodlock_v1_sweep(_row.name);
  ELSIF _was_owned AND _keep_ms > 0 THEN
    UPDATE aiodlock_lease SET value = _nobody || '/' || fence, ends = aiodlock_v1_after(_keep_ms)
    WHERE name = _row.name AND seat = '';
  END IF;
  IF _row.waiters <> 0 THEN
    PERFORM aiodlock_v1_leave(_row.name, _token);
    _notified := aiodlock_v1_let_in(_row.name, _was_owned OR aiodlock_v1_holder(_row) IS NULL);
  END IF;
  IF _was_owned THEN
    RETURN json_build_array('ours', NULL, _notified);
  END IF;
  RETURN json_build_array('not ours', aiodlock_v1_holder(_row), _notified);
END $$;

-- Extend the lease whose value is _value, never shortening it.
-- Return ["ours"] or ["not ours", lock value].
CREATE OR REPLACE FUNCTION aiodlock_v1_extend(
  _row aiodlock_lease, _value text, _seat text, _ttl_ms int8
) RETURNS json LANGUAGE plpgsql AS $$
BEGIN
  UPDATE aiodlock_lease SET ends = greatest(ends, aiodlock_v1_after(_ttl_ms))
  WHERE name = _row.name AND seat = _seat AND value = _value AND ends > clock_timestamp();
  IF FOUND THEN
    RETURN '["ours"]';
  END IF;
  RETURN json_build_array('not ours', aiodlock_v1_holder(_row));
END $$;

-- Replace a lease with a ticket that another process can adopt within _within_ms.
-- Return ["ours"] or ["not ours", lock value].
CREATE OR REPLACE FUNCTION aiodlock_v1_hand_over(
  _row aiodlock_lease, _value text, _within_ms int8, _ticket text
) RETURNS json LANGUAGE plpgsql AS $$
BEGIN
  IF aiodlock_v1_holder(_row) = _value THEN
    UPDATE aiodlock_lease SET value = _ticket, ends = aiodlock_v1_after(_within_ms)
    WHERE name = _row.name AND seat = '';
  ELSIF aiodlock_v1_holder(_row) IS DISTINCT FROM _ticket THEN
    RETURN json_build_array('not ours', aiodlock_v1_holder(_row));
  END IF;
  RETURN '["ours"]';
END $$;

-- Cache the result of a `once` call for _keep_ms, and release the lock. All waiters are removed and
-- woken, so that none of them is handed the lock and repeats the work.
-- Return ["ours", null, notifications] or ["not ours", lock value].
CREATE OR REPLACE FUNCTION aiodlock_v1_keep(
  _row aiodlock_lease, _value text, _keep_ms int8, _result text
) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
  _notified text[];
BEGIN
  IF aiodlock_v1_holder(_row) = _value THEN
    INSERT INTO aiodlock_note VALUES (_row.name, _result, aiodlock_v1_after(_keep_ms))
    ON CONFLICT (about) DO UPDATE SET result = excluded.result, ends = excluded.ends;
    UPDATE aiodlock_lease SET ends = 'epoch', waiters = 0 WHERE name = _row.name AND seat = '';
    WITH gone AS (DELETE FROM aiodlock_waiter WHERE name = _row.name RETURNING token)
    SELECT array_agg(aiodlock_v1_tell(token || '/0')) INTO _notified FROM gone;
  ELSIF NOT EXISTS (SELECT FROM aiodlock_note WHERE about = _row.name AND result = _result) THEN
    RETURN json_build_array('not ours', aiodlock_v1_holder(_row));
  END IF;
  RETURN json_build_array('ours', NULL, _notified);
END $$;
