"""Measure a worker's utilization, and time task starts so that its event loops stay responsive. See README.md."""
