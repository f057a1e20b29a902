"""On-disk shard storage: one SQLite database per replica.

interface.py defines the contract, store.py implements it, and queue.py runs it off the event loop.
"""
