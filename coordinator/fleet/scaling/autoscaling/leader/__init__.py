"""The autoscaler's I/O, which runs on the leading master. Start with loop.py."""
