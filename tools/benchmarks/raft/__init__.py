"""`tools/bench raft`; see benchmark.py."""
