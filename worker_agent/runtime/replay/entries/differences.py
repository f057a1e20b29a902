"""Explain why a replay is stuck: what the journal has next, and what the handler does instead. Pure.

It only words the reason for a pause. ../order.py has decided by then that there is one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.fleet.tasks.differences import INPUTS_MAX, Difference
from worker_agent.runtime.replay.entries.identity import CallIdentity, differing_inputs
from worker_agent.runtime.replay.entries.records import CallRecord

ADVICE = "roll back, or use ctx.patched; take times and random values from ctx.now(), ctx.uuid() or a step"
_ENTRY_DESCRIPTIONS = {"read": "a read of", "wait": "the wait", "wake": "the end of"}
_PROGRAMMING_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ImportError,
    LookupError,
    NameError,
    TypeError,
    ValueError,
)
"""The exception types that suggest a bug and not an I/O error. Clients use none of them for a broken connection."""


@dataclass(frozen=True, kw_only=True)
class Action:
    """Something new that a handler wants to do, and that has to wait for the end of the replay."""

    text: str
    """What the handler does, as a phrase for a message, such as "calls step 'send'". It contains no user data."""
    location: str = ""
    """"FILE:LINE" in the app's code."""
    identity: CallIdentity | None = None
    """The identity of the step that the handler calls, or None if it does something else."""
    error: str = ""
    """The exception that the handler raises, with its message, or "". It may quote a user's data."""
    error_type: type[Exception] | None = None
    difference: Difference | None = None
    """The cause, if the exception itself says what has changed in the code."""


def closest_action(missing: CallRecord, actions: Sequence[Action]) -> Action:
    """Return the action that most resembles the unmatched entry `missing`, given one action for each blocked call."""
    namesakes = [each for each in actions if _changed_inputs(missing, each)]
    if namesakes:
        return min(namesakes, key=lambda each: len(_changed_inputs(missing, each)))
    return actions[0] if actions else Action(text="goes on to a later call")


def explain(missing: CallRecord, action: Action) -> Difference:
    """Return the difference between the entry that the journal has next and the handler's action."""
    if action.difference:
        return action.difference
    inputs = _changed_inputs(missing, action)[:INPUTS_MAX]
    if inputs:
        summary = f"step {missing.name!r} differs from the recorded call in: {', '.join(inputs)}"
    elif action.identity and action.identity.name == missing.name:
        summary = f"the handler calls step {missing.name!r} with other inputs than were recorded"
    else:
        entry = _ENTRY_DESCRIPTIONS.get(missing.kind, "step")
        summary = f"the journal has {entry} {missing.name!r} next, but the handler {action.text}"
    return Difference(
        summary=summary,
        advice=ADVICE,
        step=missing.name,
        inputs=inputs,
        location=action.location,
        may_be_io_error=action.error_type is not None and not issubclass(action.error_type, _PROGRAMMING_ERRORS),
    )


def _changed_inputs(missing: CallRecord, action: Action) -> tuple[str, ...]:
    if action.identity and action.identity.name == missing.name and missing.inputs:
        return differing_inputs(missing.inputs, action.identity)
    return ()
