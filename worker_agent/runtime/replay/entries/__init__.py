"""What a journal's entries hold, and how they are compared with a handler's calls. See ../README.md."""
