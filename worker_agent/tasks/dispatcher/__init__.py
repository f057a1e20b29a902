"""The dispatcher: orders a shard worker's ready tasks, and finds slots for them. It stores nothing."""
