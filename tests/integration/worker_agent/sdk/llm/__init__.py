"""Tests of ctx.llm and its examples on real clusters."""
