"""Leases on Redis or Valkey.

Read `store` (what is asked), `calls` (how it is said), `connection/caller` (over which connection),
`connection/link` (many callers, one connection).
"""
