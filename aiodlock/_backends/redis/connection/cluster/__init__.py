"""Connections to a Redis Cluster."""
