"""Tests of worker_agent.users."""
