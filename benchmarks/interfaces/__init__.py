"""Benchmarks of each interface, beside redis-py: `python -m benchmarks.interfaces`.

`rows` lists the measurements, `runner` interleaves them, and `tables` renders the results.
`operations` and `apps` hold the measured code, which uses only the public API of aiodlock, so that
it also runs on another checkout. `drivers` connects that code to the loops in `timing`.
"""
