"""Check whether a history of register reads and writes is linearizable.

This is the search of Wing and Gong (1993) with Lowe's cache of visited configurations (2017). Keys are checked one by
one, because a history is linearizable if each key's history is (locality, Herlihy and Wing 1990).

An operation without a response may take effect at any time after its call, or never. Its `returned` is infinite, and a
linearization may omit it. A read without a response carries no information and is dropped.

Two optimizations shorten the search without changing its result:

- A read that matches the current value is taken at once. It changes nothing, so it cannot block another operation.
- A write without a response, whose value is unique and was read, took effect before the first such read returned.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, replace


class Any(enum.Enum):
    """Sentinel for an operation that expects no particular value."""

    VALUE = 0


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation on one register. All callers share one clock."""

    key: str
    is_write: bool
    value: Hashable
    """The value written or read."""
    called: float
    returned: float = math.inf
    client: str = ""
    expected: Hashable = Any.VALUE
    """The value that a successful compare-and-set found."""


def find_violation(history: Iterable[Operation], initial: Hashable = None) -> list[Operation] | None:
    """Return the operations of the first key whose history is not linearizable, or None if there is no such key."""
    by_key: dict[str, list[Operation]] = {}
    for operation in history:
        if operation.is_write or operation.returned < math.inf:
            by_key.setdefault(operation.key, []).append(operation)
    for key in sorted(by_key):
        if not is_linearizable(by_key[key], initial):
            return sorted(by_key[key], key=lambda operation: operation.called)
    return None


def is_linearizable(operations: list[Operation], initial: Hashable = None) -> bool:
    """Return whether some order of one register's operations explains every read and respects real time."""
    ordered = sorted(_bounded(operations, initial), key=lambda operation: operation.called)
    must = sum(1 << number for number, operation in enumerate(ordered) if operation.returned < math.inf)
    seen: set[tuple[int, Hashable]] = set()
    stack: list[tuple[int, Hashable]] = [(0, initial)]
    while stack:
        done, value = stack.pop()
        if done & must == must:
            return True
        if (done, value) in seen:
            continue
        seen.add((done, value))
        candidates = _candidates(ordered, done)
        fitting = sum(1 << one for one in candidates if not ordered[one].is_write and ordered[one].value == value)
        if fitting:
            stack.append((done | fitting, value))
            continue
        for one in candidates:
            operation = ordered[one]
            if operation.is_write and (operation.expected is Any.VALUE or operation.expected == value):
                stack.append((done | 1 << one, operation.value))
    return False


def _bounded(operations: list[Operation], initial: Hashable) -> list[Operation]:
    """Return the operations, with a return time for each unanswered write whose unique value was read."""
    writes = Counter(operation.value for operation in operations if operation.is_write)
    first_read: dict[Hashable, float] = {}
    for operation in operations:
        if not operation.is_write:
            first_read[operation.value] = min(operation.returned, first_read.get(operation.value, math.inf))
    return [
        replace(operation, returned=first_read[operation.value])
        if operation.is_write
        and operation.returned == math.inf
        and operation.value in first_read
        and writes[operation.value] == 1
        and operation.value != initial
        else operation
        for operation in operations
    ]


def _candidates(ordered: list[Operation], done: int) -> list[int]:
    """Return the operations that may come next: those called before any remaining operation returned."""
    first_return = math.inf
    found = []
    for number, operation in enumerate(ordered):
        if operation.called > first_return:
            break
        if not done >> number & 1:
            found.append(number)
            first_return = min(first_return, operation.returned)
    return [number for number in found if ordered[number].called <= first_return]
