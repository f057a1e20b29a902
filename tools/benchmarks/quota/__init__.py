"""`tools/bench quota`; see benchmark.py."""
