"""Group status messages that report the same problem for different workers. Pure."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable

from coordinator.model.formatting import format_names

_WORD = re.compile(r"http://\S+|[\w.-]*\w")
_QUANTITY_WORDS = frozenset({"s", "min", "h", "and", "more"})


def group_by_cause(messages: Iterable[str], worker_ids: Container[str]) -> list[str]:
    """Merge messages that differ only in workers, numbers and plurals. The first is kept in full, as an example.

    A message is about the first worker that it names. One that names none is never merged.
    """
    groups: dict[object, list[tuple[str, str]]] = {}
    for message in messages:
        words = _WORD.findall(message)
        worker = next((word for word in words if word in worker_ids), "")
        cause = tuple(
            word.removesuffix("s")
            for word in words
            if word.isalpha() and word not in worker_ids and word not in _QUANTITY_WORDS
        )
        groups.setdefault(cause if worker else message, []).append((worker, message))
    merged = []
    for group in groups.values():
        workers = list(dict(group))
        if len(workers) > 1:
            merged.append(f"{len(workers)} workers ({format_names(workers)}) have this problem: {group[0][1]}")
        else:
            merged += [message for _, message in group]
    return merged
