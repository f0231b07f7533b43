"""The Redis and Valkey backend.

`backend` implements the backend interface, `commands` encodes calls to the scripts in `lua/`,
`connection.executor` chooses a connection for each call, and `connection.multiplexer` shares one
connection among many callers.
"""
