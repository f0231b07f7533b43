"""Kinds of locks that are built on the core."""
