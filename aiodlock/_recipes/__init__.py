"""Primitives built on the core lock: shared locks, elections, jobs, partitioning and others."""
