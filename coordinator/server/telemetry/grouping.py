"""Group status messages that have the same cause. Pure."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Sequence

from coordinator.common.model.formatting import format_names

_WORD = re.compile(r"http://\S+|[\w.-]*\w")
_BLOCKED_REPAIR = re.compile(r"needs? \d+ more cop(?:y|ies): (.*)")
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


def is_blocked_repair(message: str) -> bool:
    """Return whether a message of the planner says that a replica cannot be restored yet."""
    return bool(_BLOCKED_REPAIR.search(message))


def merge_replica_loss(messages: Sequence[str], down_ids: Container[str]) -> list[str]:
    """Report down workers, the missing replicas and the blocked repairs as one problem.

    Nothing is merged unless a blocked repair names a down worker, because replicas can be missing for other reasons.
    """
    causes = [message for message in messages if " has been down for " in message]
    shortages = [message for message in messages if " in-sync replicas: " in message]
    repairs = {
        message: f"repair: {match[1]}"
        for message in messages
        if (match := _BLOCKED_REPAIR.search(message)) and any(word in down_ids for word in _WORD.findall(match[1]))
    }
    if len(causes) != 1 or not shortages or not repairs:
        return list(messages)
    what, *advice = causes[0].split("; ")
    merged = "; ".join([what, *shortages, *dict.fromkeys(repairs.values()), *advice])
    return [merged if each in causes else each for each in messages if each not in shortages and each not in repairs]
