"""`tools/bench waits`: signals beside Restate, and the cost of many waiting tasks and schedules."""
