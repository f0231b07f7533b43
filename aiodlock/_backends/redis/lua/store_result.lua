-- Ends a run: keeps its result, frees the lock, and makes all who wait ask again, at once.
--
-- The queue is emptied, so that nobody in it is handed the lock, and runs again. Who waits for the
-- lock itself joins anew.
--
-- KEYS  1 lock (string)   2 queue (zset)   3 result (string)
-- ARGV  1 value of the lease: owner token/fencing token
--       2 result; it begins with what only this run has
--       3 how long it is kept, ms
--       4 what every inbox channel begins with
--
-- Returns  {1, nil}: it is kept, by this call or by an earlier copy of it
--          {0, value in the lock or nil}: the lease is not ours; nothing was changed

local value = redis.call('GET', KEYS[1])
if value ~= ARGV[1] then
  if redis.call('GET', KEYS[3]) == ARGV[2] then
    return {1, false}
  end
  return {0, value}
end

-- Further back they ask by themselves, within 2 s: while a script runs, the server does nothing else.
local waiters = redis.call('ZRANGE', KEYS[2], 0, 299)
redis.call('SET', KEYS[3], ARGV[2], 'PX', ARGV[3])
redis.call('DEL', KEYS[1], KEYS[2])
for _, waiter in ipairs(waiters) do
  local client_id = string.match(waiter, '^[^:]*:([^:]*)')
  -- By pcall: the result is kept already.
  redis.pcall('PUBLISH', ARGV[4] .. client_id, waiter)
end
return {1, false}
