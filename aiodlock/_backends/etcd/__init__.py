"""Locks on etcd, over its JSON gateway. Read `store`, then `place`."""
