"""Each kind of call that a handler can have recorded: steps, reads, waits and model calls. See ../README.md."""
