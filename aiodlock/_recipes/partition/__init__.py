"""Partitioning, which divides a list of items among the running instances of a service.

The algorithm is described in `member.py`.
"""
