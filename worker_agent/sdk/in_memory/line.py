"""The queued messages of an `AppTester`, and the turns that can take them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from coordinator.common.model.errors import TaskCancelled, TaskFailed
from worker_agent.sdk.runner import describe_error
from worker_agent.sdk.runtime import TakePending


@dataclass
class Message:
    """A task that waits in its user's line."""

    name: str
    user: str
    arguments: str
    taker: Turn | None = None
    """Set once a turn has committed it."""


@dataclass
class Turn:
    """One run of a task, through its waits and interruptions."""

    task_id: str
    name: str
    user: str
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    released: asyncio.Event = field(default_factory=asyncio.Event)
    """Set while the next message may run: at a commit point, and after the end."""
    result: str = ""
    """JSON; empty unless it has succeeded."""
    error: BaseException | None = None

    def outcome(self) -> Any:
        """Return the result for the caller of a message that this ended turn has taken. Raises TaskError."""
        if isinstance(self.error, TaskCancelled):
            raise self.error
        if self.error:
            raise TaskFailed(f"task {self.task_id}, which took it, failed: {describe_error(self.error)}")
        return json.loads(self.result)


class Line:
    """Messages in order of arrival. One leaves when it starts or is cancelled; nothing is reserved before a commit."""

    def __init__(self) -> None:
        self.messages: dict[str, Message] = {}
        self.turns: dict[str, Turn] = {}
        """The running ones, by task id."""

    @contextmanager
    def turn(self, task_id: str, name: str, user: str) -> Iterator[Turn]:
        """Enclose a turn, and pass its failure to the messages that it has committed."""
        self.messages.pop(task_id, None)
        turn = self.turns[task_id] = Turn(task_id, name, user)
        for message in self.messages.values():
            if message.taker and message.taker.task_id == task_id:  # This is a retry.
                message.taker = turn
        try:
            yield turn
        except BaseException as error:
            turn.error = error
            raise
        finally:
            self.turns.pop(task_id, None)
            turn.ended.set()
            turn.released.set()

    def running(self, name: str, user: str) -> Turn | None:
        """Return the user's latest turn of a task that holds up the line."""
        busy = (each for each in reversed(self.turns.values()) if not each.released.is_set())
        return next((each for each in busy if (each.name, each.user) == (name, user)), None)

    def waiting(self, name: str, user: str) -> list[str]:
        """Return the ids of the messages that a turn could take."""
        return [key for key, each in self.messages.items() if (each.name, each.user, each.taker) == (name, user, None)]

    def take(self, name: str, user: str, request: TakePending) -> list[tuple[str, str]]:
        """Answer a turn's request."""
        free = [each for each in self.waiting(name, user) if each not in request.known_ids]
        new = [each for each in free if each not in request.recorded_ids][: request.room]
        return [(each, self.messages[each].arguments) for each in free if each in new or each in request.recorded_ids]

    def commit(self, task_id: str, message_ids: list[str]) -> None:
        """Let a turn keep the messages that it has taken."""
        for message_id in message_ids:
            self.messages[message_id].taker = self.turns[task_id]
