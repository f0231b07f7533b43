-- The durations that several scripts must agree on.

-- The longest time that a queue entry lasts unless its waiter polls again.
local MAX_WAITER_TTL_MS = 6000
-- The TTL of `queue_key` and `alive_key`, which must outlast the queue entries that they store.
-- `alive_key` keeps its TTL if that is longer, because its tombstones must not expire early.
local QUEUE_TTL_MS = 2 * MAX_WAITER_TTL_MS
-- How long the server rejects delayed acquire requests after a release that left a tombstone.
local TOMBSTONE_TTL_MS = 60000
