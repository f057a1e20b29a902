"""Requests that are answered through faults."""
