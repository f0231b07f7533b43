-- Run the given Redis commands only if the caller's fencing token equals the token in the fence
-- key. The check and the commands run as one atomic step.
--
-- KEYS[1]    fence (string): "<fencing token>/<claim ID>"
-- ARGV[1]    fencing token
-- ARGV[2..]  for each command: its length (name plus arguments), its name, and its arguments
--
-- Returns:
--   {1, {reply of each command}}  All commands ran.
--   {0, stored token or nil}      The token is not the current one. No command ran.
-- If a command fails, the script ends with that error. Earlier commands are not rolled back.

local stored = redis.call('GET', KEYS[1])
local token = stored and string.match(stored, '^(%d+)/')
if token ~= ARGV[1] then
  return {0, token or false}
end
local replies = {}
local i = 2
while i <= #ARGV do
  local arg_count = tonumber(ARGV[i])
  replies[#replies + 1] = redis.call(unpack(ARGV, i + 1, i + arg_count))
  i = i + arg_count + 1
end
return {1, replies}
