"""`tools/bench migration`; see benchmark.py."""
