"""Make the files in tests/data/frozen, and run clusters on them."""
