"""What a model reads of a call whose turn was stopped."""

import pytest

from coordinator.api.v1.thread_pb2 import ThreadEvent, ToolCall
from worker_agent.common.conversation.approvals import unapproved_tools
from worker_agent.common.conversation.history import turns_of
from worker_agent.common.conversation.tool_results import OUTCOME_UNKNOWN, UNANSWERED

CALL = ToolCall(id="c", name="pay")
OTHER_CALL = ToolCall(id="d", name="book")
OWN_QUESTIONS = [ThreadEvent(held_call_ids=["c"]), ThreadEvent()]
"""That of a framework's tool, and that of a handler's own loop."""


def stopped_turn(subject: ThreadEvent, answers: list[str], *later: ThreadEvent) -> list[ThreadEvent]:
    events = [ThreadEvent(type="user", text="pay"), ThreadEvent(type="assistant", tool_calls=[CALL])]
    for value in answers:
        approval = ThreadEvent(type="approval", id=value)
        approval.MergeFrom(subject)
        events += [approval, ThreadEvent(type="answer", approval_id=value, value=value)]
    events += [*later, ThreadEvent(type="end", state="cancelled")]
    for position, event in enumerate(events, 1):
        event.position = position
        event.turn_position = 1
    return events


def last_result(events: list[ThreadEvent]) -> str:
    [turn] = turns_of(events, [], [])
    return turn.events[-1].text


def test_the_example_in_the_docstring() -> None:
    events = [
        ThreadEvent(type="user", position=1, turn="A", turn_position=1, text="Pay Bob"),
        ThreadEvent(type="assistant", position=2, turn="A", turn_position=1, tool_calls=[CALL]),
        ThreadEvent(type="user", position=3, turn="B", turn_position=3, text="Is it done?"),
        ThreadEvent(type="end", position=4, turn="A", turn_position=1, state="cancelled"),
    ]
    stopped, own = turns_of(events, own_turns=["B"], left_out=[])
    assert (stopped.position, stopped.state, stopped.unknown_calls) == (1, "cancelled", {CALL.id})
    assert [each.text for each in stopped.events] == ["Pay Bob", "", OUTCOME_UNKNOWN]
    assert (own.position, own.is_own, own.events) == (3, True, [events[2]])


@pytest.mark.parametrize("subject", [ThreadEvent(tool_calls=[CALL]), *OWN_QUESTIONS])
@pytest.mark.parametrize("answers", [["false"], ["true"], ["false", "true"]])
def test_only_an_approved_call_may_have_taken_effect(subject: ThreadEvent, answers: list[str]) -> None:
    assert (last_result(stopped_turn(subject, answers)) == OUTCOME_UNKNOWN) == ("true" in answers)


def test_a_refusal_with_a_reason_is_a_no() -> None:
    assert last_result(stopped_turn(ThreadEvent(tool_calls=[CALL]), ['"too much"'])) == UNANSWERED


def test_a_no_says_nothing_about_a_later_call() -> None:
    later = [ThreadEvent(type="tool", tool_call_id="c"), ThreadEvent(type="assistant", tool_calls=[OTHER_CALL])]
    assert last_result(stopped_turn(ThreadEvent(), ["false"], *later)) == OUTCOME_UNKNOWN


@pytest.mark.parametrize("subject", OWN_QUESTIONS)
@pytest.mark.parametrize(
    ("answers", "names"), [(["false"], ["pay"]), ([""], ["pay"]), (["true", "false"], []), ([], [])]
)
def test_a_tool_is_unapproved_if_it_asked_and_got_no_yes(
    subject: ThreadEvent, answers: list[str], names: list[str]
) -> None:
    events = stopped_turn(subject, answers, ThreadEvent(type="assistant", tool_calls=[OTHER_CALL]))
    assert unapproved_tools(events) == names
    assert not unapproved_tools([ThreadEvent(type="rewind", tool_names=["pay"]), *events])


@pytest.mark.parametrize("state", ["cancelled", "failed"])
def test_the_finished_steps_do_not_rule_out_another(state: str) -> None:
    events = [
        ThreadEvent(type="user", position=1, turn_position=1, text="pay"),
        ThreadEvent(type="assistant", position=2, turn_position=1, tool_calls=[CALL]),
        ThreadEvent(type="end", position=3, turn_position=1, state=state, step_names=["reserve"]),
    ]
    [turn] = turns_of(events, [], [])
    told = turn.events[-1].text
    assert told.endswith("have taken effect: reserve.")
    assert "had begun may have taken effect" in told
