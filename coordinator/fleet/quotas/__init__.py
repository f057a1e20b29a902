"""Quotas: limits on tokens, requests, concurrency and machine resources. See README.md.

The masters replicate the rules. Usage is counted by the *ledger*, which runs on the primary of one system key's shard.
"""
