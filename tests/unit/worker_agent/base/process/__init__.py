"""Tests of worker_agent.base.process."""
