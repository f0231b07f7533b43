-- The calls about one name, whose row (_row) is locked. Each may be repeated. Each answers with
-- a JSON array: a word, a value, the messages that it sent, and then whatever else it has to say.

-- One poll: takes the name, or queues for it, or keeps its place. With _alive_ms 0 it does not
-- queue. _wish is NULL, 'result' (none is to be there), or the value of a ticket.
--
--   [ours, its value]
--   [refused, the value that ends first, told, its seconds left, place, waiters, fencing token,
--    whether that value has ended but is guarded]
--   [kept]  there is a result          [taken]    the name is locked as another kind
--   [late, value]  no such ticket      [guarded]  the ticket is good, but not yet
--   [given up]  a late copy, which nobody waits for
CREATE OR REPLACE FUNCTION aiodlock_v1_acquire(
  _row aiodlock_lease, _token text, _seat text, _ttl_ms int8, _alive_ms int8, _wish text
) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
  _value text;
BEGIN
  IF EXISTS (SELECT FROM aiodlock_note WHERE about = _token) THEN
    RETURN '["given up"]';
  END IF;
  IF _seat <> '' OR split_part(_row.value, '/', 1) = _token THEN  -- It may hold already.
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

-- The rest of a poll, where somebody holds or waits.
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
  IF _row.ends <= clock_timestamp() THEN  -- It is free, or several may hold it.
    IF (aiodlock_v1_head(_row.name)).token <> _token THEN
      _notified := aiodlock_v1_let_in(_row.name);
    END IF;
    UPDATE aiodlock_lease SET ends = aiodlock_v1_after(_ttl_ms)  -- It was let in with the others.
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
    -- What has ended is guarded. Nobody tells of the end of a transaction, so the head asks often.
    CASE WHEN _first_to_expire.ends > clock_timestamp()
      THEN aiodlock_v1_left_s(_first_to_expire.ends) ELSE 0.05 END,
    -- Only the head acts on its place: to count the others would make long queues slow.
    CASE WHEN _alive_ms = 0 THEN -1 WHEN _head = _token THEN 0 ELSE 1 END,
    _row.waiters, _row.fence, _first_to_expire.ends <= now());
END $$;

-- The value that holds a plain lock, else NULL.
CREATE OR REPLACE FUNCTION aiodlock_v1_holder(_row aiodlock_lease) RETURNS text LANGUAGE sql AS $$
  SELECT CASE WHEN _row.ends > clock_timestamp() THEN _row.value END
$$;

-- Gives an acquisition up, waiting or granted. With _keep_ms the name stays taken, by _nobody.
-- Answers [ours, null, told] or [not ours, the holder, told].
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

-- Makes exactly this grant last. It and the next two answer [ours] or [not ours, the holder].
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

-- Lets a lease wait for whoever comes with its ticket.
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

-- Ends a run and keeps its result. The queue is emptied, so that nobody is handed the lock and
-- runs again; all are told to ask.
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
