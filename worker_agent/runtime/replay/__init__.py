"""Replay a handler from its journal: steps, reads, output, waits and messages. See README.md."""
