-- Operations on one lock. The parameter _row is the lock's main row in aiodlock_lease. The caller
-- must hold a row lock on it. Every operation is safe to retry.
--
-- Each operation returns a JSON array with a status, a value, the notifications that were sent, and
-- any further details. Trailing items may be omitted. The status "ours" means that the caller owns
-- the lease (or owned it, for a release), and "not ours" means that it does not.

-- Acquire the lock. If it is not available, join its queue or refresh the caller's queue entry.
--
-- _alive_ms  TTL of the caller's queue entry. If 0, the caller does not join the queue.
-- _wish      The kind of acquisition. NULL acquires normally. 'result' acquires only if no result
--            of a `once` call is cached. Any other value is a hand-over ticket to adopt.
--
-- Returns one of
--   ["ours", lease value]  The lock was acquired.
--   ["refused", ...]       The lock is not available. The remaining items are the value of the
--                          lease that expires first, the notifications sent, the seconds left on
--                          that lease, the caller's queue position, the number of waiters, the
--                          last fencing token, and whether that lease has expired but still
--                          blocks the lock because of Lease.guard().
--   ["kept"]               The result of a `once` call is cached.
--   ["taken"]              The name is in use as another type of lock.
--   ["late", lock value]   The ticket is no longer valid.
--   ["guarded"]            The ticket is valid, but the previous holder called guard() in a
--                          transaction that is still open.
--   ["given up"]           The request was delayed, and the client has since sent a release.
CREATE OR REPLACE FUNCTION aiodlock_v1_acquire(
  _row aiodlock_lease, _token text, _seat text, _ttl_ms int8, _alive_ms int8, _wish text
) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
  _value text;
BEGIN
  IF EXISTS (SELECT FROM aiodlock_note WHERE about = _token) THEN
    RETURN '["given up"]';
  END IF;
  -- The caller may already hold the lock, for example after a hand-off. If so, extend its lease.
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

-- The second half of aiodlock_v1_acquire, for a lock that has holders or waiters. Add the caller to
-- the queue, and grant it the lock if its turn has come.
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
  -- The main row has no active lease. Either the lock is free, or it is a read-write lock or
  -- semaphore, whose leases are stored in other rows.
  IF _row.ends <= clock_timestamp() THEN
    IF (aiodlock_v1_head(_row.name)).token <> _token THEN
      _notified := aiodlock_v1_let_in(_row.name);
    END IF;
    -- The call above may have handed the lock off to several waiters, including the caller. A
    -- hand-off grants only a short lease, so extend the caller's lease to the full TTL.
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
    -- An expired lease still blocks the lock if its holder called guard() in a transaction that is
    -- still open. No notification is sent when that transaction ends, so report a remaining time of
    -- 50 ms to make the first waiter poll frequently.
    CASE WHEN _first_to_expire.ends > clock_timestamp()
      THEN aiodlock_v1_left_s(_first_to_expire.ends) ELSE 0.05 END,
    -- The queue position is -1 if the caller is not queued, 0 for the first waiter, and 1 for all
    -- other waiters. Exact positions are not needed, and would be slow to compute for a long queue.
    CASE WHEN _alive_ms = 0 THEN -1 WHEN _head = _token THEN 0 ELSE 1 END,
    _row.waiters, _row.fence, _first_to_expire.ends <= now());
END $$;

-- Return the value of an exclusive lock's current lease, or NULL if the lock is free.
CREATE OR REPLACE FUNCTION aiodlock_v1_holder(_row aiodlock_lease) RETURNS text LANGUAGE sql AS $$
  SELECT CASE WHEN _row.ends > clock_timestamp() THEN _row.value END
$$;

-- Release a lock, or remove the caller from its queue.
--
-- _keep_ms       If positive, the lock stays unavailable for a cooldown of this length.
-- _tombstone_ms  If positive, delayed acquire requests from _token are rejected for this long.
-- _nobody        The token that is stored in place of the owner token during the cooldown.
--
-- Return ["ours", null, notifications] on success.
-- Return ["not ours", lock value, notifications] if the caller does not hold the lock.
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
-- Return ["ours"] on success.
-- Return ["not ours", lock value] if the caller does not hold the lock.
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

-- Implement Lease.hand_over(). Replace the lease with a ticket, which another process can use to
-- take over the lock. The ticket expires after _within_ms milliseconds.
-- Return ["ours"] on success.
-- Return ["not ours", lock value] if the caller does not hold the lock.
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

-- Cache the result of a `once` call for _keep_ms milliseconds, and release the lock. All waiters
-- are removed from the queue and notified, so that they read the result instead of receiving the
-- lock and repeating the work.
-- Return ["ours", null, notifications] on success.
-- Return ["not ours", lock value] if the caller does not hold the lock.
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
