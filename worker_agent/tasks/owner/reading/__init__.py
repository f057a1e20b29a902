"""Describe and follow tasks and threads. Results may include changes that are not durable, so replies must wait."""
