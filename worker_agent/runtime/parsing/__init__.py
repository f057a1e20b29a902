"""Parse mail, images and documents in processes of their own. Start at process.py."""
