"""What the launcher needs to run a job that submits a task. worker_agent/tasks/cron_launches.py implements it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from coordinator.api.v1.session_pb2 import LaunchDispatch
from coordinator.api.v1.types_pb2 import LaunchState


class SubmittedTask(Protocol):
    """The task of one launch."""

    outcome: asyncio.Task[tuple[LaunchState.ValueType, str]]
    """Resolves to the launch's final state and reason."""

    async def cancel(self, grace_s: float) -> None:
        """Cancel the task, and wait up to `grace_s` for it to stop."""

    async def close(self) -> None:
        """Stop watching. The task is not affected."""


LaunchTask = Callable[[LaunchDispatch, Callable[[bytes], None], Callable[[str], None]], SubmittedTask]
"""Submits a launch's task. The second argument takes the run's output, and the third the task's id."""
