"""The ZooKeeper backend, with its own protocol client. The lock algorithm is in `contender`."""
