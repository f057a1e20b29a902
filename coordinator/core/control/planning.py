"""How controllers run the planner without blocking the leader."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Protocol

from coordinator.core.machine.state import State
from coordinator.core.placement.planner import Planner


class Planning(Protocol):
    """Runs placement computations, possibly in another process (server/planner_process.py)."""

    def submit[T](
        self, function: Callable[..., T], state: State, *arguments: object, tables: Sequence[str] = ()
    ) -> Future[T]:
        """Start `function(planner, state, *arguments)`. A `PlanReady` event follows unless it is done on return.

        The function must be pure and picklable. It may read the settings, workers, shards, moves and `tables`.
        """
        ...


class InlinePlanning:
    """Computes each result before returning. Implements `Planning`."""

    def __init__(self, planner: Planner) -> None:
        self._planner = planner

    def submit[T](
        self, function: Callable[..., T], state: State, *arguments: object, tables: Sequence[str] = ()
    ) -> Future[T]:
        """Call `function(planner, state, *arguments)` now, and return its result as a completed future."""
        future = Future[T]()
        future.set_result(function(self._planner, state, *arguments))
        return future
