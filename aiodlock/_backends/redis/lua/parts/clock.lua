-- Return the server's Unix time twice: in microseconds, and in whole milliseconds.
local function read_clock()
  local time = redis.call('TIME')
  local now_us = time[1] * 1000000 + time[2]
  return now_us, math.floor(now_us / 1000)
end
