"""Parse mail and documents in processes of their own. Start at process.py."""
