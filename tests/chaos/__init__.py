"""Chaos tests: real processes contend for one lock on real servers while faults are injected.

`python -m tests.chaos --seed 7 --seconds 120` runs every plan. To learn how the tests work, read
`plans`, `worker` and `checker`.
"""
