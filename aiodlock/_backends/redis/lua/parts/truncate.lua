-- Return the first 1024 bytes of a string, or any other value unchanged. Another application may
-- have stored megabytes in a lock's key, and replies must not carry all of that data. The values
-- that aiodlock writes are much shorter than this limit.
local function truncate(value)
  return type(value) == 'string' and #value > 1024 and string.sub(value, 1, 1024) or value
end
