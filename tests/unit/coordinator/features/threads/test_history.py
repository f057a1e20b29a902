"""What a model reads of a call whose turn was stopped right after the user's answer."""

import pytest

from coordinator.api.v1.thread_pb2 import ThreadEvent, ToolCall
from coordinator.features.threads.history import OUTCOME_UNKNOWN, VIEW_VERSION, turns_of

CALL = ToolCall(id="c", name="pay")


@pytest.mark.parametrize("subject", [ThreadEvent(tool_calls=[CALL]), ThreadEvent(held_call_ids=["c"])])
@pytest.mark.parametrize("answers", [["false"], ["true"], ["false", "true"]])
def test_only_an_approved_call_may_have_taken_effect(subject: ThreadEvent, answers: list[str]) -> None:
    events = [ThreadEvent(type="user", text="pay"), ThreadEvent(type="assistant", tool_calls=[CALL])]
    for value in answers:
        approval = ThreadEvent(type="approval", id=value)
        approval.MergeFrom(subject)
        events += [approval, ThreadEvent(type="answer", approval_id=value, value=value)]
    events.append(ThreadEvent(type="end", state="cancelled"))
    for position, event in enumerate(events, 1):
        event.position = position
        event.turn_position = 1
    [turn] = turns_of(events, [], [], version=VIEW_VERSION)
    assert (turn.events[-1].text == OUTCOME_UNKNOWN) == ("true" in answers)
