"""On-disk shard storage: one SQLite database per replica.

interface.py defines the contract, store.py implements it, and queue.py orders its operations. Small writes reach the
database in batches, through a shared log (commit_loop.py) and a buffer per store (buffer.py). key_index.py finds rows
across users.
"""
