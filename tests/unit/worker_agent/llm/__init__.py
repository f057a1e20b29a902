"""Tests of ctx.llm without a cluster."""
