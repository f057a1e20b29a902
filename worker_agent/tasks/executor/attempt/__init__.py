"""One attempt of a task on an instance. Start at lifecycle.py; ../README.md lists the parts."""
