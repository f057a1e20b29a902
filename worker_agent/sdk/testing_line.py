"""The queued messages of an `AppTester`, and the turns that can take them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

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
    """One call of `AppTester.run` for a serial task."""

    task_id: str
    name: str
    user: str
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    result: str = ""
    """JSON; empty unless it has succeeded."""
    error: BaseException | None = None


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

    def running(self, name: str, user: str) -> Turn | None:
        """Return the user's latest running turn of a task."""
        return next((each for each in reversed(self.turns.values()) if (each.name, each.user) == (name, user)), None)

    def waiting(self, name: str, user: str) -> list[str]:
        """Return the ids of the messages that a turn could take."""
        return [key for key, each in self.messages.items() if (each.name, each.user, each.taker) == (name, user, None)]

    def take(self, name: str, user: str, request: TakePending) -> list[tuple[str, str]]:
        """Answer a turn's request."""
        free = [each for each in self.waiting(name, user) if each not in request.known_ids]
        new = [each for each in free if each not in request.recorded_ids][: request.room]
        return [(each, self.messages[each].arguments) for each in free if each in new or each in request.recorded_ids]

    def commit(self, task_id: str, message_ids: list[str] | None) -> None:
        """Let a turn keep the messages that it has taken."""
        for message_id in message_ids or ():
            self.messages[message_id].taker = self.turns[task_id]
