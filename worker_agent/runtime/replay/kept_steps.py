"""Carry the outcomes of steps from one run of a framework's code to the next. No I/O.

A graph's node that asks a question runs again for the answer: inside another step, and perhaps in another task. The
journal has dropped the node's entries by then, so its adapter stores the outcomes with the question.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import NamedTuple

from worker_agent.runtime.replay.entries.failures import store_failure
from worker_agent.runtime.replay.entries.paths import from_innermost_part


class KeptOutcome(NamedTuple):
    """A step's result or exception, as the journal stores it. Adapters store these fields, in this order."""

    text: str
    is_failure: bool


class KeptSteps:
    """The outcomes of the steps that one node or tool call has finished, in this run and in earlier ones.

    Args:
        earlier: The `outcomes` of the last run.
        control_flow: The class of the framework's exceptions that pass through a step without ending it.
    """

    def __init__(self, earlier: dict[str, KeptOutcome], *, control_flow: type[Exception]) -> None:
        self.outcomes = dict(earlier)
        self._earlier = earlier
        self._control_flow = control_flow

    def find(self, path: str) -> KeptOutcome | None:
        """Return the outcome that a step has had in an earlier run."""
        return self._earlier.get(from_innermost_part(path))

    def add_result(self, path: str, text: str) -> None:
        """Keep a step's result."""
        self.outcomes[from_innermost_part(path)] = KeptOutcome(text, is_failure=False)

    def add_failure(self, path: str, error: Exception) -> None:
        """Keep a step's exception. Code that goes on to ask has dealt with it, perhaps by another payment."""
        if not isinstance(error, self._control_flow):
            self.outcomes[from_innermost_part(path)] = KeptOutcome(store_failure(error), is_failure=True)


kept_steps: ContextVar[KeptSteps | None] = ContextVar("kept_steps", default=None)
