"""What a task has read, written and done, from which ../conflicts.py and ../../transactions.py decide. Pure."""
