"""`tools/bench scaling`; see benchmark.py."""
