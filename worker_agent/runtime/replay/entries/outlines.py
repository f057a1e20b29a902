"""Compare a replay's changes with those that were committed at the same point. A deployment can alter them. No I/O.

The invariant: a replay commits no change twice, and loses none that a deployment has added. Where it cannot tell which
is which, the task is paused.

A `commit` entry holds an *outline*: what was changed, and how many entries each log got. Values are left out, so that
a deployment may reword them.
"""

from __future__ import annotations

import json
from collections.abc import Container

from coordinator.fleet.tasks.differences import Difference
from worker_agent.common.protocol.requests import Changes
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.replay.entries.identity import digest

Outline = dict[str, int]
"""A summary of a commit, keyed by a hash of the kind and name of each changed key, log, schedule or child.

The value is the number of appended entries for a log, and otherwise 1.
"""

_ADVICE = "roll back, or use ctx.patched"


def outline(changes: Changes) -> Outline:
    """Summarize which keys, logs, schedules and children are changed, without their values."""
    counts = {}
    for key in changes.writes:
        counts[_label("key", key)] = 1
    for name in changes.schedules:
        counts[_label("schedule", name)] = 1
    for task_id in changes.children:
        counts[_label("child", task_id)] = 1
    for key, change in changes.logs.items():
        counts[_label("log", key)] = len(change.values)
    return counts


def _label(kind: str, name: str) -> str:
    return digest([kind, name])[:12]


def _excess(first: Outline, second: Outline) -> set[str]:
    """Return the labels that the second outline lacks, or has with a lower count."""
    return {label for label, count in first.items() if label not in second or second[label] < count}


class OutlineChecker:
    """Compares a replay's changes with each commit point, and remembers committed changes that it did not repeat."""

    def __init__(self) -> None:
        self._omitted: set[str] = set()

    def uncommitted(self, stored_outline: str, changes: Changes) -> Changes:
        """Return the changes that a recorded commit point did not include. They move to the next commit point.

        Raises:
            NonDeterministic: The changes differ in a way that does not show which of them are new.
        """
        recorded: Outline = json.loads(stored_outline)
        made = outline(changes)
        if made == recorded:
            return Changes()
        omitted = _excess(recorded, made)
        added = _excess(made, recorded)
        may_be_renamed = bool(added and omitted)
        has_longer_log = any(recorded.get(label) for label in added)
        if may_be_renamed or has_longer_log:
            summary = (
                "before a wait that the task has passed, the handler now changes other keys, or appends more to a log"
            )
            advice = f"take keys from ctx.uuid(), ctx.now() or a step. After a deployment, {_ADVICE}"
            raise NonDeterministic(Difference(summary=summary, advice=advice))
        self._omitted |= omitted

        def only_added[T](kind: str, items: dict[str, T]) -> dict[str, T]:
            return {name: item for name, item in items.items() if _label(kind, name) in added}

        return Changes(
            writes=only_added("key", changes.writes),
            size_bytes=changes.size_bytes if added else 0,
            logs=only_added("log", changes.logs),
            deleted=only_added("key", changes.deleted),
            schedules=only_added("schedule", changes.schedules),
            children=only_added("child", changes.children),
        )

    def refuse_moved(self, changes: Changes, read_keys: Container[str]) -> None:
        """Raise NonDeterministic if an append or update may be committed twice, because it has moved past a commit."""
        if not self._omitted:
            return
        for key, change in changes.logs.items():
            if change.values:
                self._refuse_if_omitted("log", key)
        for key in changes.writes:
            # A write that depends on no read, unlike an increment, does no harm if it is repeated.
            if key in read_keys:
                self._refuse_if_omitted("key", key)

    def _refuse_if_omitted(self, kind: str, key: str) -> None:
        if _label(kind, key) in self._omitted:
            # A key is often made from a user's values.
            summary = f"the task has already changed a {kind} before a wait, and the handler now does so only after it"
            raise NonDeterministic(Difference(summary=summary, advice=_ADVICE), detail=f"{kind} {key!r}")
