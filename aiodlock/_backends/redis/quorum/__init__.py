"""Leases on a majority of independent servers."""
