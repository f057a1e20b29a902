"""Example code that runs on a worker."""
