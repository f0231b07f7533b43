"""Runs benchmark scenarios in worker processes and collects their measurements."""
