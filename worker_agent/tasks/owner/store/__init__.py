"""The rows of one shard's tasks, and what memory holds of them. Nothing here decides what happens to a task."""
