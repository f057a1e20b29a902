"""Remember which tasks cannot commit for a full user, so that they stop before they pay for a step.

The user's shard decides (worker_agent/state/limits.py), and says so in the response to every read. This instance only
keeps a suspicion, and confirms it with a read before it stops a task. Other tasks make no additional request.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from coordinator.api.v1.state_pb2 import ReadResponse
from coordinator.common.model.errors import Refused

SUSPECTS_MAX = 10_000


class FullUsers:
    """The suspected pairs of a user and a task name."""

    def __init__(self) -> None:
        self._suspects: dict[tuple[str, str], None] = {}

    def is_suspected(self, user: str, task_name: str) -> bool:
        """Return whether the latest news is that the task cannot commit for this user."""
        return (user, task_name) in self._suspects

    async def observe(self, user: str, task_name: str, call: Awaitable[Any]) -> Any:
        """Await a task's request to its user's shard, and learn from the outcome."""
        try:
            response = await call
        except Refused:
            self._suspect(user, task_name)
            raise
        if isinstance(response, ReadResponse):
            if task_name in response.refused_tasks:
                self._suspect(user, task_name)
            else:
                self._suspects.pop((user, task_name), None)
        return response

    def _suspect(self, user: str, task_name: str) -> None:
        self._suspects[user, task_name] = None
        if len(self._suspects) > SUSPECTS_MAX:
            del self._suspects[next(iter(self._suspects))]
