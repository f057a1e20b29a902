"""The platforms that can run instances. See interface.py."""
