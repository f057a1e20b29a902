"""Decide which output to append and to retract. No I/O.

The invariant: once the handler has returned, the output that is not retracted is what one uninterrupted attempt could
have emitted. A value that an earlier attempt has emitted at the right place is not sent again.

Values and retractions share one numbering, from 1. A value's key is the path of the step that emitted it, or "" outside
steps. A completed step lists its values. If one of them has to move behind newer output, it is retracted and copied.
"""

from __future__ import annotations

import json
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from worker_agent.common.protocol.requests import JournalEntry

RETRACTION_INDEXES_MAX = 50_000
"""The maximum number of output indexes in one retraction entry. A larger retraction is split."""
_COPY_PREFIX = "="
"""The key prefix of an output entry that repeats a retracted value. The index of the original value follows it."""


@dataclass
class Position:
    """The output index that one asyncio task or thread has reached. Its next output must have a higher index."""

    index: int
    is_main: bool = False
    """Whether this is the handler's own task, whose output must also follow the new output of all other branches."""


class Output:
    """Reconciles an attempt's output with that of earlier attempts, by keeping, appending or retracting values.

    Its methods add entries to `unsent`, which the caller must append to the journal in order.
    """

    def __init__(self) -> None:
        self.unsent: list[JournalEntry] = []
        self.last: deque[str] = deque(maxlen=64)
        """The latest values that this attempt has emitted or reproduced."""
        self._count = 0
        """The index of the last value or retraction."""
        self._newest = 0
        """The index of the last value that this attempt appended."""
        self._values: dict[int, str] = {}
        """The values of earlier attempts, including retracted ones."""
        self._copies: dict[int, int] = {}
        """The index of the latest copy of a value, by the index of its original."""
        self._unmatched: set[int] = set()
        """The indexes of earlier attempts' values that are neither retracted nor reproduced by this attempt yet."""
        self._by_step: defaultdict[str, list[int]] = defaultdict(list)
        """The indexes of earlier attempts' values, by the path of their step."""
        self._outside_steps: defaultdict[str, deque[int]] = defaultdict(deque)
        """The indexes of the values that earlier attempts have emitted outside steps, by value."""

    def load(self, entry: JournalEntry) -> None:
        """Load the next output or retraction entry of the earlier attempts."""
        self._count += 1
        if entry.kind == "retraction":
            self._unmatched.difference_update(json.loads(entry.value))
            return
        self._values[self._count] = entry.value
        self._unmatched.add(self._count)
        if entry.key.startswith(_COPY_PREFIX):
            original = int(entry.key.removeprefix(_COPY_PREFIX))
            self._copies[original] = self._count
        elif entry.key:
            self._by_step[entry.key].append(self._count)
        else:
            self._outside_steps[entry.value].append(self._count)

    def emit(self, position: Position, step: str, value: str) -> int:
        """Emit a value, unless an earlier attempt did so at this point. Return its index."""
        self.last.append(value)
        # A step that runs again starts its output anew, so only a value outside steps can be there already.
        candidates = None if step else self._outside_steps.get(value)
        while candidates:
            index = candidates.popleft()
            if self._can_match(position, index):
                self._match(position, [index])
                return index
            self._retract([index])
        return self._append(position, step, value)

    def replay_step(self, position: Position, originals: Sequence[int]) -> None:
        """Keep the output of a completed step, or restore it if it is retracted or out of order."""
        self.last.extend(self._values.get(each, "") for each in originals)
        indexes = [self._copies.get(each, each) for each in originals]
        if all(self._can_match(position, each) for each in indexes):
            self._match(position, indexes)
            return
        self._retract(indexes)
        for original in originals:
            self._append(position, f"{_COPY_PREFIX}{original}", self._values[original])

    def restart_step(self, step: str) -> None:
        """Retract what a step emitted before it was interrupted."""
        self._retract(self._by_step.pop(step, ()))

    def retract_emitted(self, indexes: set[int]) -> None:
        """Retract values that this attempt has emitted or matched."""
        self._unmatched |= indexes
        self._retract(indexes)

    def retract_unmatched(self) -> None:
        """Retract all output of earlier attempts that this one has not reproduced."""
        if self._unmatched:
            self._retract(self._unmatched)

    def _can_match(self, position: Position, index: int) -> bool:
        """Return whether an earlier attempt's value can be reused: it is unmatched, not retracted and in order."""
        last_preceding = max(position.index, self._newest) if position.is_main else position.index
        return index in self._unmatched and index > last_preceding

    def _match(self, position: Position, indexes: list[int]) -> None:
        self._unmatched.difference_update(indexes)
        position.index = max(indexes, default=position.index)

    def _append(self, position: Position, key: str, value: str) -> int:
        if position.is_main:  # Whatever the handler reproduces from here on belongs after this value.
            self.retract_unmatched()
        self.unsent.append(JournalEntry("output", key, value=value))
        self._count += 1
        self._newest = self._count
        position.index = self._count
        return self._count

    def _retract(self, candidates: Iterable[int]) -> None:
        indexes = sorted(self._unmatched.intersection(candidates))
        self._unmatched.difference_update(indexes)
        for start in range(0, len(indexes), RETRACTION_INDEXES_MAX):
            part = indexes[start : start + RETRACTION_INDEXES_MAX]
            self.unsent.append(JournalEntry("retraction", value=json.dumps(part)))
            self._count += 1
