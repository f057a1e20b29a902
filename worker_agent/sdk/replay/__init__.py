"""Replay a handler from its journal: steps, reads, output, waits and messages. ../README.md states the rules."""
