"""Replay a handler from its journal: steps, reads, output, waits and messages. tools/docs/agents/handlers.md states the rules."""
