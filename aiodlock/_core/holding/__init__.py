"""Renewing, losing and releasing a lease."""
