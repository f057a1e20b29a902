"""Give each task its user's generation without asking the user's shard. Pure.

A generation is about the time of an erasure. Until a dispatcher is told of one, it gives tasks the time at which it
started. That is above the erasures that preceded it, as for a new pool, and below those that follow. The clock only
saves work: an erasure that does not exceed `start` is repeated with a higher number.
"""

from __future__ import annotations

import hashlib

from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.errors import UserErased


def user_digest(user: str) -> str:
    """Return what a dispatcher keeps of an erased user's id."""
    return hashlib.blake2b(user.encode(), digest_size=16).hexdigest()


class Generations:
    """The erasures that one partition knows of."""

    def __init__(self, start: int = 0) -> None:
        self.start = start
        """Never less than that of an earlier dispatcher."""
        self.total = 0
        """The sum of all generations, which every erasure raises."""
        self._by_digest: dict[str, int] = {}

    def of(self, user: str) -> int:
        """Return a user's last known generation."""
        return self._by_digest.get(user_digest(user), 0) if self._by_digest else 0

    def current(self, user: str) -> int:
        """Return the generation of a user's new tasks."""
        return max(self.start, self.of(user))

    def add(self, digest: str, generation: int) -> None:
        """Record a higher generation of a user."""
        self.total += generation - self._by_digest.get(digest, 0)
        self._by_digest[digest] = generation

    def is_erased(self, task: Task) -> bool:
        """Return whether a task's user has been erased since it was submitted."""
        return task.generation < self.of(task.user)

    def check(self, user: str, generation: int) -> None:
        """Raise UserErased if a generation of a user has ended."""
        if generation < self.of(user):
            raise UserErased.of(user)

    def assign(self, task: Task) -> None:
        """Give a new task its generation. One that it inherits can only lower it. Raises UserErased."""
        current = self.current(task.user)
        task.generation = min(task.generation, current) if task.HasField("generation") else current
        self.check(task.user, task.generation)
