-- With `failover_grace`, the client adds one key and two arguments to the script call. This code
-- reads them and removes them from KEYS and ARGV, so that the main script works unchanged.
--
-- First of KEYS:
--   marker_key        string, see grace_marker.lua
-- Last two of ARGV:
--   client_epoch      Sentinel's configuration epoch, which increases with each failover, or "" if
--                     the client does not use Sentinel
--   client_grace_str  the client's failover_grace in ms

local marker_key = table.remove(KEYS, 1)
local client_grace_str = table.remove(ARGV)
local client_epoch = table.remove(ARGV)
