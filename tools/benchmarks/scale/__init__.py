"""`tools/bench scale`; see benchmark.py."""
