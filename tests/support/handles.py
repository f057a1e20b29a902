"""Read what a task has done."""

from contextlib import closing
from typing import Any

from coordinator.client import TaskHandle
from tests.support.waiting import WAIT_S


def outcomes(handle: TaskHandle) -> list[str]:
    """Wait for a task to end, and return the outcome of each attempt."""
    return [attempt.outcome for attempt in handle.wait(WAIT_S).attempts]


def first_output(handle: TaskHandle) -> Any:
    """Wait for the first value that a task emits."""
    with closing(handle.stream(WAIT_S)) as output:
        return next(output)
