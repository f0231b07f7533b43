"""Benchmarks of aiodlock and other lock libraries: `python -m benchmarks`.

`scenarios` lists the measurements. `harness.runner` starts servers and `worker` processes for each
of them. A worker runs a function from `workloads` against a library from `adapters`.
`harness.metrics` computes the metrics, `thresholds` evaluates them, and `report` renders them.
The `scaling` package uses the same harness for a second set of scenarios. The `interfaces` package
compares each interface of aiodlock with redis-py.

To add a library, write an adapter, register it in `adapters.registry` and list it in the scenarios.
To add a workload, write a function in `workloads`, a matching function in `harness.metrics` and a
scenario.
"""
