"""The deployments of each backend, their own faults, and their plans."""
