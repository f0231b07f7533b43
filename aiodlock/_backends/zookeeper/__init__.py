"""The ZooKeeper backend, which implements the ZooKeeper wire protocol itself.

The lock algorithm is in `contender.py`.
"""
