"""Benchmarks of how aiodlock scales: `python -m benchmarks.scaling`.

They run on the same harness as the other benchmarks. `scenarios` lists the measurements and the
criteria that the results must meet. `tables` renders the results.
"""
