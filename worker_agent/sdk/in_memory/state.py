"""The user state of `AppTester`: values and logs in a dictionary."""

from __future__ import annotations

import json
from collections.abc import Iterable
from copy import copy
from typing import Any

from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.model.logs import PAGE_ENTRIES_MAX, holds_log, holds_value
from worker_agent.sdk.runtime import Changes, ReadLog


class Log(list[Any]):
    """A log in `AppTester.state`, which equals the list of its entries."""

    def __init__(self, entries: Iterable[Any] = (), first: int = 0) -> None:
        super().__init__(entries)
        self.first = first
        """The position of the oldest entry."""


def read_value(state: dict[str, Any], key: str) -> str | None:
    """Answer a `ReadState`."""
    if isinstance(state.get(key), Log):
        raise holds_log(key)
    # The text that a handler would have written, because a replay compares the two.
    return json.dumps(state[key], ensure_ascii=False, separators=(",", ":")) if key in state else None


def read_log(state: dict[str, Any], request: ReadLog, reads: dict[str, Any]) -> str | None:
    """Answer a `ReadLog` from the log as the attempt first saw it, which is kept in `reads`."""
    if (name := f"{SYSTEM_PREFIX}log/{request.key}") not in reads:
        if reads.get(request.key) is not None or not isinstance(found := state.get(request.key, Log()), Log):
            if request.key not in reads:
                reads[request.key] = read_value(state, request.key)
            return None
        reads[name] = copy(found)
    log = reads[name]
    end = log.first + len(log)
    start = min(end, max(log.first, request.start if request.last is None else end - request.last))
    values = log[start - log.first : start - log.first + min(request.limit, PAGE_ENTRIES_MAX)]
    return json.dumps([log.first, end, start, list(map(json.dumps, values))])


def read_keys(state: dict[str, Any], prefix: str, reads: dict[str, Any]) -> str:
    """Answer a `ReadKeys`, and keep the answer in `reads`."""
    keys = sorted(key for key in state if key.startswith(prefix))
    return str(reads.setdefault(f"{SYSTEM_PREFIX}keys/{prefix}", json.dumps(keys)))


def commit(state: dict[str, Any], changes: Changes) -> None:
    """Apply all changes to values and logs. Raises InvalidRequest, and changes nothing, if one mixes the two."""
    for key in changes.writes.keys() - changes.deleted:
        if isinstance(state.get(key), Log):
            raise holds_log(key)
    for key in changes.logs.keys() - changes.deleted:
        if not isinstance(state.get(key, Log()), Log):
            raise holds_value(key)
    for key, text in changes.writes.items():
        if text is None:
            state.pop(key, None)
        else:
            state[key] = json.loads(text)
    for key, change in changes.logs.items():
        if key in state or change.values:
            log = state.setdefault(key, Log())
            first = change.first_after(log.first, log.first + len(log))
            log += map(json.loads, change.values)
            del log[: first - log.first]
            log.first = first
