"""Decide which recorded failures a retry forgets, so that their steps run again. Pure.

The invariant: a step is never tried again after the handler may have compensated for its failure. So a failure is kept
if a call that began after it has succeeded, in the same enclosing step or handler.

A *final* failure, that of a framework's tool or graph, is kept too. Only a redrive or the handler may ask for another
run, so it is kept until the value `FINAL_FAILURES_RELEASED` follows it.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import msgspec

from worker_agent.runtime.replay.entries.paths import HANDLER_PATH, depth, enclosing_steps, parent_path
from worker_agent.runtime.replay.entries.records import AcceptedRequest, CallRecord

FINAL_FAILURES_RELEASED = "final failures released"


class Revision(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A change to earlier entries, which it names by their numbers."""

    dropped: list[int] = []
    released: list[int] = []
    """The numbers of the entries that a replay no longer has to match. It uses them if it makes the same calls."""
    confirmed: list[int] = []
    """The numbers of released model calls that a replay has repeated unchanged, so that their replies are valid."""
    accepted: list[AcceptedRequest] = []


def forget_failures(records: Collection[CallRecord]) -> Revision | None:
    """Return the revision that drops the failures which a retry should try again, or None if there are none.

    The handler may take another way once such a step succeeds. So the reads and times that follow it are dropped too,
    and the other entries that follow it are released.
    """
    failures = _uncompensated_failures(records)
    if not failures:
        return None
    revision = Revision(dropped=[each.number for each in failures])
    first_failure = min(revision.dropped)
    first_failure_in: dict[str, int] = {}
    for failure in failures:
        first_failure_in.setdefault(parent_path(failure.path), failure.number)

    for record in records:
        follows_failure = any(
            record.began_after >= first_failure_in.get(scope, math.inf) for scope in _scopes_around(record)
        )
        if follows_failure and record.role in ("read", "time"):
            revision.dropped.append(record.number)
        elif follows_failure:
            revision.released.append(record.number)
        elif record.began_after >= first_failure and depth(record.path) > 0:
            # A call inside another step may have waited for a lock that the failed step held.
            revision.released.append(record.number)
    return revision


def _uncompensated_failures(records: Collection[CallRecord]) -> list[CallRecord]:
    """Return the failures that no success has followed, outermost first."""
    failures = [each for each in records if each.kind == "failure"]
    if not failures:
        return []
    last_success_in = _last_successes(records)
    # A replay does not enter a step whose outcome stands, so the failures inside it do not matter.
    settled = {each.path for each in records if each.kind == "step"}
    released_at = max((each.number for each in records if each.path == FINAL_FAILURES_RELEASED), default=0)
    uncompensated = []
    for failure in sorted(failures, key=lambda each: depth(each.path)):
        may_be_compensated = failure.number <= last_success_in.get(parent_path(failure.path), -1)
        is_held = failure.is_final_failure and failure.number > released_at
        if may_be_compensated or is_held or not settled.isdisjoint(enclosing_steps(failure.path)):
            settled.add(failure.path)
        else:
            uncompensated.append(failure)
    return uncompensated


def _last_successes(records: Collection[CallRecord]) -> dict[str, int]:
    """Return, for the path of each step and of the handler, the highest `began_after` of a success inside it."""
    last: dict[str, int] = {}
    for record in records:
        if record.is_success:
            for scope in _scopes_around(record):
                last[scope] = max(last.get(scope, -1), record.began_after)
    return last


def _scopes_around(record: CallRecord) -> list[str]:
    return [*enclosing_steps(record.path), HANDLER_PATH]
