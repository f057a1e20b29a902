"""Raft nodes for tests: in virtual time, in one event loop, or in their own processes."""
