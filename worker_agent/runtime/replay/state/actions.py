"""Tell which calls are *actions*: those that cannot be taken back, so that the reads before them must stand. Pure.

A step, a transaction, an agent's run, a streamed reply, a child, a signal, a wait and a commit are actions. Reads,
times, `ctx.take_pending` and calls of `ctx.llm` that do not stream their reply are not.
"""

from __future__ import annotations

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
