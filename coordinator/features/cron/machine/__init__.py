"""Cron's part of the replicated state machine: tables, command handlers and invariants. Pure."""
