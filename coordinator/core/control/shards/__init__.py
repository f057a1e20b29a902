"""Leader controllers for shard assignment and movement."""
