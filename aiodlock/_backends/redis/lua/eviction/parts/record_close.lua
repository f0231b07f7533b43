-- Let the fencing counter expire again, because the record of leases is empty (see record.lua). The
-- including script must define `counter_key`.

-- include parts/fencing_counter

local last_fencing_token = read_counter()
if last_fencing_token then
  write_counter(string.format('%.0f', last_fencing_token))
end
