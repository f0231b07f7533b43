-- Read how long the server has been running. Read-only.
--
-- KEYS:
--   lock_key  only selects the server
--
-- Returns {uptime in whole seconds}, or {} if the server does not reveal it.

-- include parts/read_info

return {tonumber(string.match(read_info('server'), '\nuptime_in_seconds:(%d+)') or '')}
