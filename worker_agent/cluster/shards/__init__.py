"""Shard hosting: connects replica state machines to their stores, timers and peers."""
