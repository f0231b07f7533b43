"""Benchmarks of PostgreSQL, etcd and ZooKeeper against the locks commonly used on them."""
