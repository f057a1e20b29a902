"""Start, limit and supervise child processes."""
