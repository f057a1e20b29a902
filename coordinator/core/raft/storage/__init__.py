"""Durable Raft state: the log, term and vote, snapshots and disk identity. Start with log.py."""
