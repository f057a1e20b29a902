"""The worker as a member of the cluster: its session, shards, replication, storage and cron runs.

It imports nothing of tasks, the SDK or `coordinator.apps`.
"""
