"""Put a result after each tool call of a turn, and write a placeholder where none is stored. No I/O.

Providers refuse a call without a result, and a turn that is stopped, fails or waits for an approval leaves such calls.
A placeholder says that its call has not run only if the turn's events show that. Otherwise it says that the outcome is
unknown, so that the model does not simply pay twice. approvals.py describes the three kinds of approval.

A placeholder has the position 0, which no stored event has.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from copy import copy
from typing import NamedTuple

import msgspec

from coordinator.api.v1.thread_pb2 import ThreadEvent
from worker_agent.common.conversation.approvals import is_yes
from worker_agent.common.conversation.budget import TOKEN_BYTES, shorten

QUESTION_CHARS_MAX = 500

OUTCOME_UNKNOWN = "Outcome unknown: this call has not reported a result. It may or may not have taken effect."
UNANSWERED = "This call has not run: it needs an approval, which has not been given."
NOT_BEGUN = "This call has not run: an earlier call was still waiting for the user's answer."
_AT_QUESTION = (
    "This call got as far as this question to the user: {question}\n"
    "There was no answer, so that was not approved and did not run."
)
_DENIED_AT_QUESTION = (
    "This call got as far as this question to the user: {question}\n"
    "They said no, so that was not approved. The call has reported nothing since."
)
_CUT_OFF = (
    "Outcome unknown: the turn ended before this call's result was stored. "
    "A step that had begun may have taken effect, even if it is not listed here."
)
_STEPS_RAN = " These steps had finished since the call was made, and have taken effect: {names}."


class Paired(msgspec.Struct):
    """A turn's messages, with one result after each tool call."""

    messages: list[ThreadEvent]
    placeholders: list[ThreadEvent]
    """Those of `messages` that stand for a missing result. They say OUTCOME_UNKNOWN until `explain_results`."""


class Outcomes(NamedTuple):
    """What `explain_results` has found. `Turn` describes the fields of the same names."""

    unknown_calls: set[str]
    has_unapproved_calls: bool


def pair_results(events: Sequence[ThreadEvent]) -> Paired:
    """Pick a turn's messages from its events, and move each result behind its call. Drop a result that has no call."""
    messages: list[ThreadEvent] = []
    # By call id, the indexes in `messages` of the placeholders. A reply can use one id for several calls.
    open_slots: dict[str, list[int]] = {}
    for event in events:
        kind = event.type
        if kind == "user":
            messages.append(event)
        elif kind in ("assistant", "notice"):
            calls = event.tool_calls
            if calls or event.text.strip() or event.attachments:
                messages.append(event)
            # If an earlier reply has used one of these ids, the next result belongs to this reply.
            for call in calls:
                open_slots[call.id] = []
            for call in calls:
                open_slots[call.id].append(len(messages))
                messages.append(ThreadEvent(type="tool", tool_call_id=call.id, text=OUTCOME_UNKNOWN))
        elif kind == "tool" and open_slots.get(event.tool_call_id):
            slot = open_slots[event.tool_call_id].pop(0)
            messages[slot] = event

    if not open_slots:  # Most turns call no tool.
        return Paired(messages, placeholders=[])
    return Paired(messages, placeholders=[each for each in messages if not each.position])


def explain_results(events: Sequence[ThreadEvent], paired: Paired) -> Outcomes:
    """Rewrite the results of the unfinished calls in `paired`, to say what the turn's events tell about them."""
    answers = {each.approval_id: each for each in events if each.type == "answer"}
    missing_ids = [each.tool_call_id for each in paired.placeholders]
    unapproved = _unapproved_results(events, answers, missing_ids)
    step_names = [name for each in events for name in each.step_names]
    withdrawals = [each.position for each in answers.values() if each.is_withdrawn]

    unknown_text = _CUT_OFF if step_names else OUTCOME_UNKNOWN
    for placeholder in paired.placeholders:
        placeholder.text = unapproved.get(placeholder.tool_call_id, unknown_text)
    if step_names:
        withdrawn_at = min(withdrawals, default=math.inf)
        _list_finished_steps(paired.messages, step_names, unapproved=unapproved, withdrawn_at=withdrawn_at)

    has_unapproved_placeholder = any(call_id in unapproved for call_id in missing_ids)
    return Outcomes(
        unknown_calls=set(missing_ids) - unapproved.keys(),
        has_unapproved_calls=has_unapproved_placeholder or bool(withdrawals),
    )


def held_results(approval: ThreadEvent) -> dict[str, str]:
    """Return placeholder results, by call id, for the calls that are blocked by a tool's unanswered question."""
    if not approval.held_call_ids:
        return {}
    results = dict.fromkeys(approval.held_call_ids, NOT_BEGUN)
    asking_id = approval.held_call_ids[0]
    results[asking_id] = _AT_QUESTION.format(question=_question(approval))
    return results


def with_text(event: ThreadEvent, text: str) -> ThreadEvent:
    """Return a copy of an event with another text. A stored event must not be changed, because it is read again."""
    changed = copy(event)
    changed.text = text
    return changed


def _unapproved_results(
    events: Sequence[ThreadEvent], answers: dict[str, ThreadEvent], missing_ids: list[str]
) -> dict[str, str]:
    """Return results, by call id, for the calls that an approval has stopped. A later approval overrides an earlier."""
    results: dict[str, str] = {}
    for approval in events:
        # A page may have run its call without reporting it, so a missing answer proves nothing there.
        if approval.type != "approval" or approval.is_front_end_call:
            continue
        answer = answers.get(approval.id)
        if answer is None:
            results |= _open_results(approval, missing_ids)
        elif not answer.value:
            # It has timed out or was withdrawn. After a timeout, a tool that has asked goes on.
            results |= _gated_results(approval)
        elif is_yes(approval, answer.value):
            # Take back what an earlier no to the same question has added.
            for call_id in _denied_results(approval, events, missing_ids):
                results.pop(call_id, None)
        else:
            results |= _denied_results(approval, events, missing_ids)
    return results


def _gated_results(approval: ThreadEvent) -> dict[str, str]:
    """Return results, by call id, for the calls that could not begin without a yes."""
    return {call.id: UNANSWERED for call in approval.tool_calls}


def _open_results(approval: ThreadEvent, missing_ids: list[str]) -> dict[str, str]:
    """Return results, by call id, for the calls that still wait for an approval."""
    if approval.tool_calls or approval.held_call_ids:
        return _gated_results(approval) | held_results(approval)
    # A handler's own loop names no call, so the one that has asked is known only if no other is open.
    if len(missing_ids) == 1:
        return {missing_ids[0]: _AT_QUESTION.format(question=_question(approval))}
    return {}


def _denied_results(approval: ThreadEvent, events: Sequence[ThreadEvent], missing_ids: list[str]) -> dict[str, str]:
    """Return results, by call id, for the calls that a no to an approval stops."""
    denial = _DENIED_AT_QUESTION.format(question=_question(approval))
    if approval.held_call_ids:
        asking_id = approval.held_call_ids[0]
        return _gated_results(approval) | {asking_id: denial}
    if approval.tool_calls:
        return _gated_results(approval)
    # A handler's own loop names no call. If it has gone on since, the question may have been about another.
    later = [each for each in events if each.position > approval.position]
    has_gone_on = any(each.type == "tool" or each.tool_calls for each in later)
    if len(missing_ids) == 1 and not has_gone_on:
        return {missing_ids[0]: denial}
    return {}


def _question(approval: ThreadEvent) -> str:
    return shorten(approval.text, QUESTION_CHARS_MAX // TOKEN_BYTES) or approval.signal


def _list_finished_steps(
    messages: list[ThreadEvent], step_names: list[str], *, unapproved: dict[str, str], withdrawn_at: float
) -> None:
    """Append the names of a turn's last steps to the result of each call that may have begun, and has not finished."""
    steps_note = _STEPS_RAN.format(names=", ".join(step_names))
    for index, result in enumerate(messages):
        if result.type != "tool":
            continue
        is_placeholder = not result.position
        # The results that follow a withdrawal were written by the worker that stores the task, and not by a tool.
        is_withdrawn = result.position >= withdrawn_at
        explanation = unapproved.get(result.tool_call_id, result.text)
        may_have_begun = explanation not in (UNANSWERED, NOT_BEGUN)
        if (is_placeholder or is_withdrawn) and may_have_begun:
            messages[index] = with_text(result, result.text + steps_note)
