"""Lets `tools/dev/run bench` start the benchmarks in the environment of development."""

from __future__ import annotations

from tools.benchmarks.main import main

__all__ = ["main"]
