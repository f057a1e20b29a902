"""Let one yes allow one run of a node or a tool call.

LangGraph keeps an answer, and hands it out again whenever it repeats the code that has asked. So a mark is journaled
before that code starts with a yes, and code that finds its mark does not start: its outcome is unknown. The mark is
cleared if the code

1. fails before it has got an answer,
2. stops at another question, for whose answer LangGraph must run it again (`Asker` refuses most of these), or
3. is a node, and journals its work after its last question: it finishes a step or a `@task`, starts a step with
   `at_most_once`, or waits. It is then repeated like any other node, and the journal protects what it has recorded.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Any

from langgraph.errors import GraphInterrupt

from worker_agent.integrations.langgraph.run import GraphRun
from worker_agent.sdk.internals import Internals


class _Mark(StrEnum):
    """What the journal says about the code that has a yes."""

    RUNNING = "running"
    """It has started, and must not start again."""
    UNUSED = "unused"
    """Cleared by rule 1 or 2. Its next start is marked again."""
    JOURNALED = "journaled"
    """Cleared for good, by rule 3."""


def may_repeat(metadata: Mapping[str, Any] | None) -> bool:
    """Return whether the metadata of a node or a tool declares that it is safe to repeat after a yes."""
    return (metadata or {}).get("at_most_once") is False


class Permit:
    """The one run that a yes allows. Call its methods on the handler's event loop.

    Args:
        owner: Identifies the node or tool call within the run of the graph.
        is_used: Whether it is a tool call that was approved before it started.
    """

    def __init__(self, run: GraphRun, owner: str, *, is_used: bool = False) -> None:
        self.is_used = is_used
        """Whether the code has got an answer in this attempt, and so may have acted."""
        self._replay = Internals(run.adapter.ctx).replay
        self._mark = f"yes {run.id} {owner}"
        self._is_marked = False

    async def take(self) -> bool:
        """Journal the mark. Return False if it is there already, so that the code must not start."""
        mark = await self._replay.recall(self._mark)
        if mark == _Mark.RUNNING:
            return False
        if mark != _Mark.JOURNALED:
            self._replay.remember(self._mark, _Mark.RUNNING.value)
            self._is_marked = True
            await self._replay.writer.flush()
        return True

    async def on_stop(self, error: BaseException) -> None:
        """Apply rules 1 and 2 to code that has raised."""
        if self._is_marked and (isinstance(error, GraphInterrupt) or not self.is_used):
            self._clear(_Mark.UNUSED)
            await self._replay.writer.flush()

    def leave_to_journal(self) -> None:
        """Apply rule 3. The write that records the node's call also clears the mark."""
        if self._is_marked:
            self._clear(_Mark.JOURNALED)

    def _clear(self, reason: _Mark) -> None:
        self._replay.remember(self._mark, reason.value)
        self._is_marked = False
