"""Routing, batching and back pressure for calls to the shards."""
