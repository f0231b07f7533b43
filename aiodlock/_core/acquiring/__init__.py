"""Waiting for a lock."""
