"""Schedules that belong to a user. They are stored and run by worker_agent/tasks/owner/schedules.py."""
