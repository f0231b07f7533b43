-- Code that sends a notification to a waiter's client. The including script must define `lock_key`.
--
-- Each client has its own channel, whose name is the channel prefix followed by the client ID.
--
-- Redis Cluster broadcasts every PUBLISH to all nodes, which is expensive. To avoid that, a cluster
-- client also subscribes to a shard channel for the lock that it is waiting for. If the channel
-- prefix ends in "{}", this function tries SPUBLISH on that shard channel first. The channel's name
-- is formed by replacing "{}" with the lock's hash tag and appending the client ID.
--
-- Errors are ignored, because the Redis user may not be allowed to publish, and Redis 6.2 has no
-- SPUBLISH. A waiter that misses a notification sees the lock's new state at its next poll.
local function publish(prefix, waiter)
  local client_id = string.match(waiter, '^[^:]*:([^:]*)')
  if string.sub(prefix, -2) == '{}' then
    prefix = string.sub(prefix, 1, -3)
    -- With the `plain_keys` option, the key has no braces, and all of it determines the hash slot.
    local hash_tag = string.match(lock_key, '{[^}]*}') or '{' .. lock_key .. '}'
    local shard_channel = prefix .. hash_tag .. client_id
    local receivers = redis.pcall('SPUBLISH', shard_channel, waiter)
    -- If no one received the message, fall back to PUBLISH. The waiter's client may not have
    -- subscribed to the shard channel on this node yet, for example just after a failover.
    if type(receivers) == 'number' and receivers > 0 then
      return
    end
  end
  redis.pcall('PUBLISH', prefix .. client_id, waiter)
end
