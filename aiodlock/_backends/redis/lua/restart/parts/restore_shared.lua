-- The part of restore.lua for a read-write lock or a semaphore.
--
-- Outdated data can list holders that have left. They are removed only if this lease proves that
-- they have, because the others may belong to clients that do not restore their leases.

local function is_writer(member)
  if member == token and downgrade_flag == '1' then
    return false
  end
  return string.sub(member, -1) == 'w' and not redis.call('ZSCORE', grants_key, '+' .. member)
end

local function get_expiry_ms(member)
  return tonumber(redis.call('ZSCORE', lock_key, member) or 0)
end

local permits = tonumber(string.match(token, ':%d+s(%d+)$'))
local newest = redis.call('ZRANGE', grants_key, -1, -1, 'WITHSCORES')
local newest_holder, newest_fencing_token = newest[1], tonumber(newest[2])
local excludes_others = newest_holder and (is_writer(token) or is_writer(newest_holder))

function is_present()
  local stored_fencing_token = tonumber(redis.call('ZSCORE', grants_key, token) or 0)
  return get_expiry_ms(token) > now_ms and stored_fencing_token == fencing_token
end

-- Only a holder that has restored its lease is known to be alive. If there are too many of those,
-- one had lost its permit without noticing, and that is most likely the earliest.
local function are_permits_taken()
  if redis.call('ZCARD', restored_key) < permits then
    return false
  end
  for _, member in ipairs(redis.call('ZRANGE', restored_key, 0, -1)) do
    if get_expiry_ms(member) <= now_ms then
      redis.call('ZREM', restored_key, member)
    end
  end
  return redis.call('ZCARD', restored_key) >= permits
end

function has_rival()
  local first_holder = redis.call('ZRANGE', lock_key, 0, 0)[1]
  if first_holder and not string.match(first_holder, ':%d+[rws]%d*$') then
    return true  -- The key belongs to another application.
  end
  if permits then
    return are_permits_taken()
      and not redis.call('ZRANGEBYSCORE', restored_key, 0, fencing_str, 'LIMIT', 0, 1)[1]
  end
  return excludes_others and newest_fencing_token > fencing_token
end

function write_lease()
  if excludes_others and not is_present() then
    redis.call('DEL', lock_key, grants_key)
  end
  local expires_at_ms = math.max(get_expiry_ms(token), now_ms + ttl_ms)
  redis.call('ZADD', lock_key, string.format('%.0f', expires_at_ms), token)
  redis.call('ZADD', grants_key, fencing_str, token)
  if downgrade_flag == '1' then
    redis.call('ZADD', grants_key, 0, '+' .. token)
  end
  extend_ttl(grants_key, ttl_ms, ttl_str)
  if permits then
    local is_one_too_many = not redis.call('ZSCORE', restored_key, token) and are_permits_taken()
    redis.call('ZADD', restored_key, fencing_str, token)
    extend_ttl(restored_key, math.max(grace_end_ms - now_ms, 1))
    if is_one_too_many then
      local earliest = redis.call('ZRANGE', restored_key, 0, 0)[1]
      for _, key in ipairs({restored_key, lock_key, grants_key}) do
        redis.call('ZREM', key, earliest)
      end
    end
  end
end
