"""The Redis and Valkey backend.

The main modules are:

- `backend`, which implements the backend interface.
- `commands`, which encodes calls to the Lua scripts in `lua/`.
- `restoring`, which subclasses the backend to restore leases after a restart or failover. Its own
  subclasses are in `recovery`, for the default grace period, and `grace`, for `failover_grace`.
- `connection.executor`, which chooses a connection for each call.
- `connection.multiplexer`, which lets many callers share one connection.
"""
