"""The services of a handler's `ctx`: the latency that they add, and the gain of each of their optimizations."""

from tools.benchmarks.agent import browser, llm
from tools.benchmarks.result import Emit


def run(emit: Emit, quick: bool = False) -> None:
    """Run every part."""
    llm.run(emit, quick)
    browser.run(emit, quick)


def run_default(emit: Emit) -> None:
    """Run every part briefly."""
    run(emit, quick=True)


def run_quick(emit: Emit) -> None:
    """Run every part briefly."""
    run(emit, quick=True)
