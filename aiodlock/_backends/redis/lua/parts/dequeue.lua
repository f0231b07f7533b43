-- The including script must define `queue_key` and `alive_key`.

-- Remove a waiter and its deadline from the queue.
local function dequeue(waiter)
  redis.call('ZREM', queue_key, waiter)
  redis.call('ZREM', alive_key, waiter)
end
