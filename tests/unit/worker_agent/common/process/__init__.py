"""Tests of worker_agent.common.process."""
