"""Where in a handler the current code runs: in the handler itself, in a step, or in a cache loader."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from worker_agent.errors import Throttled


@dataclass(eq=False, slots=True)
class CallScope:
    """The handler, a step or a loader. Each has its own call counters, so skipping one renumbers no other's calls."""

    owner: object
    """The asyncio task or thread that entered it."""
    parent: CallScope | None = None
    name: str = ""
    path: str = ""
    step: str = ""
    """The path of the innermost step. It differs from `path` in a cache loader."""
    is_covered: bool = False
    """Whether a replay may skip it unfinished, so that the entries inside need no match."""
    occurrences: dict[str, int] = field(default_factory=dict)
    opaque_callers: dict[str, object] = field(default_factory=dict)
    throttles: list[Throttled] = field(default_factory=list)
    output: list[int] = field(default_factory=list)
    cached_calls: list[int] = field(default_factory=list)
    """The numbers of the journal entries that cache its model replies."""
    name_part: Callable[[], str] | None = None
    """See `Adapter.divide`."""
    parts: dict[str, CallScope] = field(default_factory=dict)

    def chain(self) -> Iterator[CallScope]:
        """Yield this scope and those around it."""
        scope: CallScope | None = self
        while scope:
            yield scope
            scope = scope.parent

    def throttle_lists(self) -> tuple[list[Throttled], ...]:
        """Return the `throttles` of this scope and of those around it."""
        return (self.throttles, *self.parent.throttle_lists()) if self.parent else (self.throttles,)

    def next_path(self, digest: str) -> str:
        """Count a call, and return its path."""
        count = self.occurrences[digest] = self.occurrences.get(digest, 0) + 1
        return f"{self.path}/{digest}.{count}"

    def peek_path(self, digest: str) -> str:
        """Return the path that `next_path` would return, without counting the call."""
        return f"{self.path}/{digest}.{self.occurrences.get(digest, 0) + 1}"
