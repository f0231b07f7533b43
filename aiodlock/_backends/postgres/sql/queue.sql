-- The functions in this file grant distributed locks and manage their queues of waiters. They rely
-- on three modes of PostgreSQL row lock on the table aiodlock_lease.
--
--   FOR NO KEY UPDATE  Taken at the start of every operation that changes a distributed lock, so
--                      that those operations run one at a time.
--   FOR KEY SHARE      Taken by Lease.guard() in the application's transaction. This mode
--                      conflicts only with FOR UPDATE, so the lease can still be extended or
--                      released.
--   FOR UPDATE         Taken, with SKIP LOCKED, before the distributed lock is given to a new
--                      holder. This fails immediately while a transaction that called
--                      Lease.guard() is open, so the lock cannot change hands during that time.
--
-- Expiry checks use clock_timestamp() instead of now(). now() returns the time at which the
-- transaction started, which is too early if the transaction has had to wait for a row lock.

CREATE OR REPLACE FUNCTION aiodlock_v1_now_us() RETURNS int8 LANGUAGE sql AS $$
  SELECT (date_part('epoch', clock_timestamp()) * 1e6)::int8
$$;

-- Return the time _ms milliseconds from now.
CREATE OR REPLACE FUNCTION aiodlock_v1_time_after(_ms int8) RETURNS timestamptz LANGUAGE sql AS $$
  SELECT clock_timestamp() + _ms * interval '1 ms'
$$;

-- Return the number of seconds until _expires_at.
CREATE OR REPLACE FUNCTION aiodlock_v1_seconds_until(_expires_at timestamptz)
RETURNS float8 LANGUAGE sql AS $$
  SELECT date_part('epoch', _expires_at - clock_timestamp())
$$;

-- Return the time after which a lock's row may be deleted if the lock is not used again. This is
-- one to two minutes from now. It is rounded to a whole minute, so that a busy lock does not update
-- the index on purge_at with every acquisition.
CREATE OR REPLACE FUNCTION aiodlock_v1_purge_time() RETURNS timestamptz LANGUAGE sql AS $$
  SELECT to_timestamp((floor(date_part('epoch', now()) / 60) + 2) * 60)
$$;

-- When a lock is no longer in use, its row is deleted, and with it the lock's last fencing token.
-- The high-water mark is an upper bound on all of these deleted tokens. It is stored for at least a
-- day after its last increase. Return the mark, or 0 if none is stored.
CREATE OR REPLACE FUNCTION aiodlock_v1_high_water_mark() RETURNS int8 LANGUAGE plpgsql AS $$
BEGIN
  RETURN coalesce((SELECT result::int8 FROM aiodlock_record WHERE key = 'high_water_mark'), 0);
END $$;

-- Return whether _last_fencing_token is safely below the largest int8 value. An overflow error
-- while incrementing the token would abort the whole batch of operations, including those on other
-- locks. To avoid that, the server stops granting a lock whose token fails this check.
CREATE OR REPLACE FUNCTION aiodlock_v1_is_valid_counter(_last_fencing_token int8)
RETURNS bool LANGUAGE sql AS $$
  SELECT _last_fencing_token < 9000000000000000000
$$;

-- Return a lock's next fencing token. _last_fencing_token is its previous token, or 0 if the lock's
-- row is new.
--
-- The result is the previous token plus one, or the current time in microseconds if that is higher.
-- Using the time keeps tokens increasing even if someone deletes the lock's row by hand.
--
-- The rows of unused locks are deleted, so a lock with a new row may have issued tokens before. For
-- a new row, the high-water mark (an upper bound on the tokens in all deleted rows) counts as the
-- previous token. This keeps tokens increasing even if the server's clock has been set back.
CREATE OR REPLACE FUNCTION aiodlock_v1_next_token(_last_fencing_token int8)
RETURNS int8 LANGUAGE sql AS $$
  SELECT greatest(
    CASE _last_fencing_token
      WHEN 0 THEN aiodlock_v1_high_water_mark() ELSE _last_fencing_token END + 1,
    aiodlock_v1_now_us())
$$;

-- Try to grant the lock to the client with the owner token _token. Return the new lease value, or
-- NULL if the lock was not granted.
--
-- The lock is granted if it is free, or if it was handed over and _ticket matches the ticket from
-- Lease.hand_over(). However, if the previous holder called Lease.guard() in a transaction, the
-- lock is not granted until that transaction ends.
CREATE OR REPLACE FUNCTION aiodlock_v1_grant(
  _name text, _token text, _expires_at timestamptz, _ticket text = NULL
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  _fencing_token int8;
BEGIN
  IF aiodlock_v1_access_suffix(_token) <> '' THEN
    RETURN aiodlock_v1_add_holder(_name, _token, _expires_at);
  END IF;
  SELECT aiodlock_v1_next_token(last_fencing_token) INTO _fencing_token FROM aiodlock_lease
  WHERE name = _name AND holder_slot = '' AND (expires_at <= clock_timestamp() OR value = _ticket)
    AND aiodlock_v1_is_valid_counter(last_fencing_token)
  FOR UPDATE SKIP LOCKED;
  IF FOUND THEN
    UPDATE aiodlock_lease
    SET value = _token || '/' || _fencing_token, last_fencing_token = _fencing_token,
        expires_at = _expires_at, purge_at = aiodlock_v1_purge_time()
    WHERE name = _name AND holder_slot = '';
  END IF;
  RETURN _token || '/' || _fencing_token;
END $$;

-- Delete a lock's expired holders, and return whether the lock is now unused. A lock is unused if
-- it has no holders, no waiters, and no open transaction that called Lease.guard().
CREATE OR REPLACE FUNCTION aiodlock_v1_prune_lock(_name text) RETURNS bool LANGUAGE plpgsql AS $$
BEGIN
  PERFORM aiodlock_v1_delete_expired_holders(_name);
  PERFORM FROM aiodlock_lease
  WHERE name = _name AND holder_slot = '' AND expires_at <= clock_timestamp()
  FOR UPDATE SKIP LOCKED;
  RETURN FOUND AND (aiodlock_v1_first_live_waiter(_name)).token IS NULL
    AND NOT EXISTS (SELECT FROM aiodlock_lease WHERE name = _name AND holder_slot > '');
END $$;

-- Remove waiters from the queue, and update the stored number of waiters.
CREATE OR REPLACE FUNCTION aiodlock_v1_remove_waiters(_name text, VARIADIC _tokens text[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  _removed_count int;
BEGIN
  DELETE FROM aiodlock_waiter WHERE token = ANY (_tokens);
  IF FOUND THEN
    GET DIAGNOSTICS _removed_count = ROW_COUNT;
    UPDATE aiodlock_lease SET waiters = waiters - _removed_count
    WHERE name = _name AND holder_slot = '';
  END IF;
END $$;

-- Return the first waiter whose queue entry has not expired, and delete the expired entries ahead
-- of it. Expired entries further back are not deleted, because those waiters may just be slow. They
-- keep their place in the queue if they poll again in time.
CREATE OR REPLACE FUNCTION aiodlock_v1_first_live_waiter(_name text, OUT _head aiodlock_waiter)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT * INTO _head FROM aiodlock_waiter WHERE name = _name ORDER BY queue_order LIMIT 1;
  IF _head.expires_at <= clock_timestamp() THEN
    SELECT * INTO _head FROM aiodlock_waiter WHERE name = _name AND expires_at > clock_timestamp()
    ORDER BY queue_order LIMIT 1;
    PERFORM aiodlock_v1_remove_waiters(_name, VARIADIC ARRAY(
      SELECT token FROM aiodlock_waiter
      WHERE name = _name AND (queue_order < _head.queue_order) IS NOT FALSE));
  END IF;
END $$;

-- Return the number of waiters ahead of the queue entry _queue_order. _head is the first waiter,
-- and _waiters is the length of the queue.
--
-- The queue_order values of a queue can have gaps, because all locks share one sequence. Counting a
-- long queue at every poll would be slow, so beyond 20 waiters, assume that the gaps are even.
CREATE OR REPLACE FUNCTION aiodlock_v1_queue_position(
  _head aiodlock_waiter, _queue_order int8, _waiters int
) RETURNS int8 LANGUAGE plpgsql AS $$
DECLARE
  _max_count CONSTANT int := 20;
  _count int8;
  _last_counted int8;
  _last_queued int8;
BEGIN
  SELECT queue_order INTO _last_queued FROM aiodlock_waiter WHERE name = _head.name
  ORDER BY queue_order DESC LIMIT 1;
  IF _last_queued - _head.queue_order = _waiters - 1 THEN  -- There are no gaps.
    RETURN _queue_order - _head.queue_order;
  END IF;
  SELECT count(*), max(queue_order) INTO _count, _last_counted FROM (
    SELECT queue_order FROM aiodlock_waiter
    WHERE name = _head.name AND queue_order > _head.queue_order AND queue_order <= _queue_order
    ORDER BY queue_order LIMIT _max_count
  ) AS counted;
  IF _count < _max_count OR _last_counted = _queue_order THEN
    RETURN _count;
  END IF;
  RETURN _count
    + (_waiters - 1 - _count) * (_queue_order - _last_counted) / (_last_queued - _last_counted);
END $$;

-- Wake a waiter by sending it the message _value with NOTIFY, and return that message.
--
-- If the waiter has been granted the lock, the message is "<owner token>/<fencing token>". If the
-- waiter should only check the lock again, the message is "<owner token>/0".
CREATE OR REPLACE FUNCTION aiodlock_v1_notify(_value text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  PERFORM pg_notify('aiodlock_' || split_part(_value, ':', 2), _value);
  RETURN _value;
END $$;

-- Grant the lock to waiters in queue order, until the lock has no room for another holder. One call
-- admits at most 50 waiters. Return the notifications that were sent.
--
-- If _wake_first is true, wake the first waiter even if it cannot have the lock yet. That waiter
-- then polls the server and learns when the current lease expires.
CREATE OR REPLACE FUNCTION aiodlock_v1_admit_waiters(_name text, _wake_first bool = false)
RETURNS text[] LANGUAGE plpgsql AS $$
DECLARE
  _head aiodlock_waiter;
  _value text;
  _notified text[] := '{}';
BEGIN
  FOR _admitted_count IN 0..50 LOOP
    _head := aiodlock_v1_first_live_waiter(_name);
    EXIT WHEN _head.token IS NULL;
    -- The waiter may have crashed, so grant it a short lease that ends when its queue entry would
    -- have expired. A live waiter extends the lease when it next polls. Queue entries normally
    -- expire within 6 s. Cap the lease at 6 s, so that it stays short even if the server's clock
    -- has been set back.
    _value := CASE WHEN _admitted_count < 50 THEN
      aiodlock_v1_grant(_name, _head.token, least(_head.expires_at, aiodlock_v1_time_after(6000)))
    END;
    IF _value IS NULL THEN
      EXIT WHEN NOT (_admitted_count = 50 OR _admitted_count = 0 AND _wake_first);
      -- Either _wake_first is true, or this call has already granted the lock to 50 waiters. Wake
      -- the next waiter so that it polls the server. If the lock has room for more holders, the
      -- server grants it to more waiters when it handles that poll.
      RETURN _notified || aiodlock_v1_notify(_head.token || '/0');
    END IF;
    PERFORM aiodlock_v1_remove_waiters(_name, _head.token);
    _notified := _notified || aiodlock_v1_notify(_value);
    EXIT WHEN aiodlock_v1_access_suffix(_head.token) IN ('', 'w');
  END LOOP;
  RETURN _notified;
END $$;
