"""Partitioning of names among live instances. Start with `partitioner`, `group` and `member`."""
