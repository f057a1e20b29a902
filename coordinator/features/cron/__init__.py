"""Distributed cron: job definitions, scheduling and launch tracking."""
