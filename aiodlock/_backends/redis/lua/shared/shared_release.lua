-- Release a read-write lock or a semaphore, remove the caller from the queue of waiters, or
-- downgrade a writer to a reader. Then grant the lock to as many waiters as there is room for.
--
-- KEYS:
--   lock_key, counter_key, queue_key, alive_key and grants_key, as in shared_acquire.lua
-- ARGV:
--   token           owner token
--   mode            0 to release.
--                   1 to release and leave a tombstone. For TOMBSTONE_TTL_MS, the tombstone makes
--                   the server reject acquire requests with this owner token that arrive late.
--                   r to downgrade a writer to a reader.
--   channel_prefix  as described in publish.lua
--   own_client_id   the caller's client ID. If the lock is handed off to a waiter of the same
--                   client, the client learns this from the reply, so no message is published.
--   grace_flag      optional: g during the default grace period, to grant the lock to no waiter
--
-- Returns a list. The first item is 1 if the caller was a holder, else 0. The other items are the
-- owner tokens of the waiters that the calling client must wake itself.

local lock_key, counter_key, queue_key, alive_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local grants_key = KEYS[5]
local token, mode, channel_prefix, own_client_id = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local grace_flag = ARGV[5]

-- Fast path: nobody is waiting, and the caller wants neither a tombstone nor a downgrade.
if mode == '0' and redis.call('EXISTS', queue_key, alive_key) == 0 then
  local removed = redis.call('ZREM', lock_key, token)
  redis.pcall('ZREM', grants_key, token, '+' .. token)
  return {removed}
end

-- include parts/clock
-- include parts/constants
-- include parts/dequeue
-- include parts/extend_ttl
-- include parts/fencing_counter

-- ZSCORE fails if the lock key has the wrong Redis type. Use pcall so that the script continues,
-- because the caller may be a waiter that needs to be removed from the queue.
local expires_at_ms = redis.pcall('ZSCORE', lock_key, token)
local was_owned = tonumber(expires_at_ms) and 1 or 0  -- Dragonfly returns a number, not a string.

-- Another application may have stored data of the wrong Redis type in one of the lock's helper
-- keys, such as the queue. The holder must still be able to release the lock. Do not hand the lock
-- off to a waiter in this case, because a hand-off needs the helper keys.
local stored_fencing_str = redis.pcall('ZSCORE', grants_key, token)
for _, reply in ipairs({stored_fencing_str,
                        redis.pcall('ZSCORE', queue_key, token),
                        redis.pcall('ZSCORE', alive_key, token)}) do
  if type(reply) == 'table' and reply.err then
    if was_owned == 0 or mode == 'r' then
      return reply
    end
    redis.call('ZREM', lock_key, token)
    redis.pcall('ZREM', grants_key, token, '+' .. token)
    return {1}
  end
end

local now_us, now_ms = read_clock()

dequeue(token)
if mode == '1' then
  redis.call('ZADD', alive_key, string.format('%.0f', now_ms + TOMBSTONE_TTL_MS), '!' .. token)
  extend_ttl(alive_key, TOMBSTONE_TTL_MS)
end
-- The code below fails if the lock key has the wrong Redis type. It must therefore run after the
-- caller has been removed from the queue, or the failure would leave the queue entry behind.
if mode ~= 'r' then
  redis.call('ZREM', lock_key, token)
  redis.call('ZREM', grants_key, token, '+' .. token)
elseif stored_fencing_str and was_owned == 1 and tonumber(expires_at_ms) > now_ms then
  redis.call('ZADD', grants_key, 0, '+' .. token)
else
  was_owned = 0
end
-- If the fencing counter holds invalid data, do not grant the lock to any waiter. The waiters get
-- an error about the counter at their next poll.
local last_fencing_token = read_counter()
if grace_flag or not last_fencing_token then
  return type(expires_at_ms) == 'table' and expires_at_ms or {was_owned}
end
-- The included file shared_admit.lua reads these two variables, so they must be defined. Their
-- values matter only when acquiring a lock, so these are placeholders.
local ttl_ms = nil
local is_downgraded = false

-- include shared/parts/shared_admit

admit_waiters()
commit_grants()
wake_newest_if_truncated()
table.insert(local_waiters, 1, was_owned)
return local_waiters
