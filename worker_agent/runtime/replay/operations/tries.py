"""Record the failed tries of steps that have `retries`.

The invariant: a crash, a suspension or a move of the task gives a step no further retries. The count starts again only
when something retries the step as a whole: the task after its handler has raised, or an enclosing step.

A try that is cut off has not failed. It is made again, like any step without an outcome.
"""

from __future__ import annotations

from typing import NamedTuple

from worker_agent.runtime.replay.entries.paths import HANDLER_PATH
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.values import RecordedValues
from worker_agent.runtime.replay.writer import JournalWriter

_SUFFIX = "/failed tries"


class FailedTries(NamedTuple):
    """How far a step has got with its retries."""

    failures: int = 0
    next_unix_ms: int = 0
    """When the next try may start, or 0."""
    last_failure: str = ""
    """The last exception, from `store_failure`. It is kept only if no retry was left."""


class Tries:
    """Stores the `FailedTries` of one task's steps, by their paths."""

    def __init__(self, *, journal: Journal, values: RecordedValues, writer: JournalWriter) -> None:
        self._journal = journal
        self._values = values
        self._writer = writer

    async def load(self, path: str) -> FailedTries:
        """Return what this and earlier attempts have recorded of a step."""
        return FailedTries(*await self._values.recall(path + _SUFFIX) or ())

    async def record(self, path: str, tries: FailedTries) -> None:
        """Make a step's failed try durable. Its next try starts the steps inside it anew."""
        self._restart_inside(path)
        self._values.remember(path + _SUFFIX, tries)
        await self._writer.flush()

    async def restart_all(self) -> None:
        """Give every step its retries again, because the handler has raised."""
        if self._restart_inside(HANDLER_PATH):
            await self._writer.flush()

    def _restart_inside(self, path: str) -> bool:
        """Clear the counts under a path, with the next write. Return whether there were any."""
        names = [name for name in self._journal.values if name.startswith(f"{path}/") and name.endswith(_SUFFIX)]
        for name in names:
            self._values.remember(name, None)
        return bool(names)
