"""Connections to a primary that Sentinel manages."""
