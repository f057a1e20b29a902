"""Work out from a thread's approvals and answers which tools have run. Pure.

A rewind or a refusal hides turns from the model, but does not undo their tool calls. So the model gets their names.

An "approval" event is one of three kinds, which differ in what they tell about the calls:

| Who asks                  | The event names | Without a yes                                      |
| ------------------------- | --------------- | -------------------------------------------------- |
| A framework, before calls | `tool_calls`    | Those calls have not run                           |
| A tool, while it runs     | `held_call_ids` | The first call has run as far as its question      |
| A handler's own tool loop | no call         | The same, if only one call is open. Else not known |

An answer is JSON. It is "" if the approval is still open, has timed out or was withdrawn.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from coordinator.api.v1.thread_pb2 import ThreadEvent

TOOL_NAMES_MAX = 50
_STORED_NAME_CHARS_MAX = 128
"""A "rewind" event stores the names, and a model can make up one of any length."""


class _CallKey(NamedTuple):
    """Identifies a tool call in a thread. Two turns may use the same call id."""

    turn: str
    call_id: str


@dataclass
class _CallConsent:
    """Whether one tool call has waited for an approval, and whether the user gave it."""

    name: str
    has_waited: bool = False
    has_yes: bool = False


def is_yes(approval: ThreadEvent, answer: str) -> bool:
    """Return whether an answer lets the calls that wait for an approval run or continue."""
    if not approval.tool_calls:
        # Only the code that asked can interpret a text, so it may have taken any answer but `false` for a yes.
        return answer not in ("", "false")
    if approval.is_front_end_call:
        return bool(answer)  # The user's page has run the call, and the answer is its result.
    return answer == "true"  # A refusal may be a text with its reason.


def tools_that_ran(events: Sequence[ThreadEvent]) -> list[str]:
    """Return the names of the tools that may have run in some events, each once."""
    not_run = _calls_not_run(events)
    names: list[str] = []
    for event in events:
        # An earlier rewind's note is superseded with these events, so its names must be passed on.
        names += event.tool_names
        for call in event.tool_calls:
            if _CallKey(event.turn, call.id) not in not_run:
                names.append(call.name[:_STORED_NAME_CHARS_MAX])
    distinct_names = list(dict.fromkeys(names))
    return distinct_names[:TOOL_NAMES_MAX]


def unapproved_tools(events: Sequence[ThreadEvent]) -> list[str]:
    """Return the names from `tools_that_ran` of the tools whose calls all waited for an approval and never got it."""
    allowed_names = {call.name for call in _consents(events) if call.has_yes or not call.has_waited}
    for event in events:
        # As in `tools_that_ran`, an earlier rewind stands for the calls that it has superseded.
        allowed_names |= set(event.tool_names) - set(event.unapproved_tool_names)
    return [name for name in tools_that_ran(events) if name not in allowed_names]


def _answers_by_approval(events: Sequence[ThreadEvent]) -> dict[str, str]:
    return {each.approval_id: each.value for each in events if each.type == "answer"}


def _calls_not_run(events: Sequence[ThreadEvent]) -> set[_CallKey]:
    """Return the calls that needed an approval before they began and did not get it, or that were withdrawn."""
    answers = _answers_by_approval(events)
    not_run: set[_CallKey] = set()
    for event in events:
        if event.type == "approval" and not is_yes(event, answers.get(event.id, "")):
            not_run.update(_CallKey(event.turn, call.id) for call in event.tool_calls)
        elif event.type == "tool" and event.is_withdrawn:
            not_run.add(_CallKey(event.turn, event.tool_call_id))
    return not_run


def _consents(events: Sequence[ThreadEvent]) -> list[_CallConsent]:
    """Follow each tool call from its start to its result, and note the approvals that it has waited for."""
    answers = _answers_by_approval(events)
    consents = []
    open_calls_by_turn: defaultdict[str, dict[str, _CallConsent]] = defaultdict(dict)
    for event in events:
        open_calls = open_calls_by_turn[event.turn]
        for call in event.tool_calls:
            # An approval usually repeats a call of the assistant's message, but it may be the first to name it.
            is_repeated = event.type == "approval" and call.id in open_calls
            if not is_repeated:
                consent = _CallConsent(call.name[:_STORED_NAME_CHARS_MAX])
                open_calls[call.id] = consent
                consents.append(consent)
        if event.type == "tool":
            open_calls.pop(event.tool_call_id, None)
        elif event.type == "approval":
            _note_approval(event, answers.get(event.id), open_calls)
    return consents


def _note_approval(approval: ThreadEvent, answer: str | None, open_calls: dict[str, _CallConsent]) -> None:
    """Update the open calls that have waited for an approval. `answer` is None if it is still open."""
    waiting_ids = _waiting_ids(approval, open_calls, is_closed=answer is not None)
    for call_id in open_calls.keys() & waiting_ids:
        consent = open_calls[call_id]
        consent.has_waited = True
        if is_yes(approval, answer or ""):
            consent.has_yes = True


def _waiting_ids(approval: ThreadEvent, open_ids: Collection[str], *, is_closed: bool) -> Collection[str]:
    """Return the ids of the calls that are known to depend on an approval."""
    if approval.tool_calls:
        return [call.id for call in approval.tool_calls]
    if approval.held_call_ids:
        # Only the first has asked. Those behind it go on after any answer.
        return approval.held_call_ids[:1] if is_closed else approval.held_call_ids
    # A handler's own loop names no call.
    return open_ids if len(open_ids) == 1 else []
