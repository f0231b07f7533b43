-- Keep leases on a server that evicts keys with a TTL. On such a server, the client turns a script
-- into the function `main`, and runs this code in its place. Four scripts have their own variant of
-- this file: record_acquire.lua, record_release.lua, record_extend.lua and record_inspect.lua.
--
-- Each hash slot has a record of its leases (see record_entries.lua). It has no TTL, so the
-- `volatile-*` policies never evict it. Before `main`, an evicted lock is written back from the
-- record. After `main`, the record is brought up to date.
--
-- A client that does not use the record can acquire an evicted lock. Writing the lock back would
-- then hide the overlap from the first holder. So a record is valid only while the slot's fencing
-- counter has no TTL, because each grant by such a client gives the counter a TTL.
--
-- KEYS:
--   lock_key, grants_key and counter_key, as in shared_acquire.lua
--   record_key  zset
--   The keys of `main`.
-- ARGV:
--   The arguments of `main`.
--
-- Returns the reply of `main`.

-- include eviction/parts/record_keys
-- include eviction/parts/record_entries
-- include eviction/parts/record_recover

local reply = main(main_keys)

-- include eviction/parts/record_update

return reply
