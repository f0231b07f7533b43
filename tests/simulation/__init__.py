"""Deterministic simulation of real aiodlock clients on a virtual clock and network."""
