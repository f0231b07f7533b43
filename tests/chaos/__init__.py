"""Chaos tests: real processes contend for locks on real servers while faults are injected.

`python -m tests.chaos --seed 7` runs every plan. All plans share the `workload`, the `journal` and
the `checker`. Each module in `backends` adds only its deployments and their faults.
"""
