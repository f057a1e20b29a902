"""The secrets of a user. worker_agent/tasks/owner/secrets.py encrypts and stores them."""
