"""`tools/bench state`; see benchmark.py."""
