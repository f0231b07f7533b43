"""Keep leases on a server that evicts keys, with a record of leases that has no TTL."""
