"""Tell which calls are *actions*: those that cannot be taken back, so that the reads before them must stand. No I/O.

A step, a transaction, an agent's run, a streamed reply, a child, a signal, a wait and a commit are actions. Reads,
times, `ctx.take_pending` and calls of `ctx.llm` that do not stream their reply are not.
"""

from __future__ import annotations

from collections.abc import Container

import msgspec

from worker_agent.runtime.replay.entries.identity import CallIdentity, digest, fingerprint
from worker_agent.runtime.replay.entries.records import CallRecord

TAKE_STEP = "ctx.take_pending"
STREAM_INPUT = "stream"
"""The key in `CallIdentity.inputs` for whether a model call streams its reply to the task's output."""
_NOT_SHOWN = fingerprint(digest(False))


def is_action(step: CallIdentity | CallRecord) -> bool:
    """Return whether a call of `Replay.step` is an *action*: irreversible, so that earlier reads cannot be redone."""
    if step.request and step.inputs:
        return step.inputs.get(STREAM_INPUT) != _NOT_SHOWN
    if step.role == "bookkeeping":
        return not step.name.startswith(TAKE_STEP)
    return step.role not in ("read", "time")


def describe_action(record: CallRecord) -> str:
    """Describe the entry of an irreversible call for an error message: "a wait", "a commit" or "step 'NAME'"."""
    if record.kind in ("wait", "wake") or record.is_commit_of_wait:
        return "a wait"
    if record.kind == "commit":
        return "a commit"
    return f"step {record.name!r}"


class ActionTracker(msgspec.Struct):
    """Follows a journal's entries, to tell whether an action has followed a read.

    The start of a wait is an action only once it has been sent, because until then nobody can have seen its question.
    So it does not become `last_action`, and `action_after` checks it each time.
    """

    last_action: CallRecord | None = None
    since_action: list[CallRecord] = []
    """The entries of the calls that have ended after `last_action`, oldest first."""

    def add(self, record: CallRecord) -> None:
        """Take note of the journal's next entry."""
        if record.kind in ("value", "revision"):  # These are not calls of the handler.
            return
        if record.kind in ("read", "wait") or not is_action(record):
            self.since_action.append(record)
            return
        self.last_action = record
        self.since_action = []

    def action_after(self, number: int, *, unsent: Container[CallRecord]) -> CallRecord | None:
        """Return the entry of an action that follows entry `number`, or None."""
        for record in self.since_action:
            is_later_wait = record.kind == "wait" and record.number > number
            if is_later_wait and record not in unsent:
                return record
        if self.last_action and self.last_action.number > number:
            return self.last_action
        return None
