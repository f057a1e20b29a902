"""Threads: the conversations of a user. The owner of the user's tasks writes them. See README.md."""
