"""Benchmarks. Each module NAME.py provides `run(emit)`; `result.py` defines the results."""
