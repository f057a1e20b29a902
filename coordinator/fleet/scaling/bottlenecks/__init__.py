"""Detect bottlenecks and act on them. See README.md."""
