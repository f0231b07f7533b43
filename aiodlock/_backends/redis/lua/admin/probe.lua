-- Check that the Redis user may run every command that the other scripts need, and find out whether
-- the server can evict locks. This script changes no data.
--
-- The client runs this check before its first acquisition. Otherwise, a client with missing
-- permissions could acquire a lock and then be unable to extend it, hand it off or release it.
--
-- KEYS:
--   probe_key  an unused key in the same slot as the lock
-- ARGV:
--   channel    the Pub/Sub channel on which the client receives notifications
--
-- Returns {""}, or {error message} if PUBLISH is denied. If the server can evict locks, the reply
-- has two more items: the eviction policy, and the server's run ID or "". The policy is "unknown"
-- if an ACL denies INFO, which is optional. Any other denied command raises an error.

local probe_key = KEYS[1]
local channel = ARGV[1]

-- include parts/constants
-- include parts/read_info

local memory_info = read_info('memory')
local has_limit = string.find(memory_info, '\nmaxmemory:[1-9]')
local policy = string.match(memory_info, '\nmaxmemory_policy:([%w-]+)')
if has_limit and string.find(policy or '', '^volatile') then
  -- After a write, a full server accepts SET. The client can then go on to remove expired leases.
  redis.call('DEL', probe_key)
end

redis.call('TIME')
redis.call('EXISTS', probe_key)
redis.call('GET', probe_key)
redis.call('SET', probe_key, '', 'XX', 'GET')
redis.call('PTTL', probe_key)
redis.call('EXPIRE', probe_key, QUEUE_TTL_MS / 1000)
redis.call('PEXPIRE', probe_key, QUEUE_TTL_MS)
redis.call('DEL', probe_key)
redis.call('ZADD', probe_key, 'XX', 0, '')
redis.call('ZREM', probe_key, '')
redis.call('ZSCORE', probe_key, '')
redis.call('ZRANK', probe_key, '')
redis.call('ZRANGE', probe_key, 0, 0)
redis.call('ZRANGEBYSCORE', probe_key, 0, 0)
redis.call('ZCARD', probe_key)

local publish_reply = redis.pcall('PUBLISH', channel, '')
local publish_error = type(publish_reply) == 'table' and publish_reply.err or ''

if has_limit and policy and policy ~= 'noeviction' then
  local run_id = string.match(read_info('server'), '\nrun_id:(%x+)')
  return {publish_error, policy, run_id or ''}
end
local has_answer, may_run_info = pcall(redis.acl_check_cmd, 'INFO', 'memory')
if has_answer and not may_run_info then
  return {publish_error, 'unknown', ''}
end
return {publish_error}
