"""`tools/bench tasks`; see benchmark.py."""
