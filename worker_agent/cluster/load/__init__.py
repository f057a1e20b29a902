"""Measure a worker's utilization and its shards' traffic, for its heartbeats."""
