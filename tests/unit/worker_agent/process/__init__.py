"""Tests of worker_agent.process."""
