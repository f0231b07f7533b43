"""The etcd backend, which uses etcd's JSON gateway. The lock algorithm is in `contender.py`."""
