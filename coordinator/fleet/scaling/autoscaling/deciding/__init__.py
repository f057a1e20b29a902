"""Choose a pool's size. Start with autoscaler.py. Nothing here does I/O or reads a clock."""
