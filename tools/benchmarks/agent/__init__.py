"""`tools/bench agent`; see benchmark.py."""
