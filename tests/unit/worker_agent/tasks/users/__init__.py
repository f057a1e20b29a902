"""Tests of worker_agent.tasks.users."""
