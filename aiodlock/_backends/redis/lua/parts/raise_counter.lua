-- The including script must define `counter_key`, and include clock.lua.

-- include parts/fencing_counter

-- Store a fencing token that another server issued. Fencing tokens must never decrease, so
-- overwrite the counter only if the token is larger. If the counter holds invalid data, leave it
-- unchanged. That is safe because this server issues no new tokens until the counter is repaired.
local function raise_counter(fencing_str)
  local last_fencing_token = read_counter()
  if last_fencing_token and last_fencing_token < tonumber(fencing_str) then
    -- The token may be old by this server's clock, so keep it for at least a day from now.
    local now_us = read_clock()
    write_counter(fencing_str, math.max(tonumber(fencing_str), now_us))
  end
end
