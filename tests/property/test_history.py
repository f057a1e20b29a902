"""The invariants of conversation/history.py hold for any events, even those that no worker would store."""

from copy import deepcopy

from hypothesis import given
from hypothesis import strategies as st

from coordinator.api.v1.thread_pb2 import Attachment, ThreadEvent, ToolCall
from worker_agent.common.conversation.history import FAILED_CHARS_MAX, turns_of

TASKS = ["A", "B", "C"]
TEXTS = st.sampled_from(["", "secret", "secret" * FAILED_CHARS_MAX])
CALL_IDS = st.sampled_from(["c", "d"])
CALLS = st.lists(st.builds(ToolCall, id=CALL_IDS, name=st.just("pay")), max_size=2)
MESSAGES = st.builds(
    ThreadEvent, type=st.just("user"), text=TEXTS, attachments=st.lists(st.builds(Attachment), max_size=1)
)
OTHER_EVENTS = st.one_of(
    st.builds(ThreadEvent, type=st.just("assistant"), text=TEXTS, tool_calls=CALLS),
    st.builds(ThreadEvent, type=st.just("tool"), text=TEXTS, tool_call_id=CALL_IDS),
    st.builds(ThreadEvent, type=st.just("approval"), text=TEXTS, tool_calls=CALLS),
    st.builds(ThreadEvent, type=st.just("answer"), value=st.sampled_from(["", "true"]), is_withdrawn=st.booleans()),
    st.builds(ThreadEvent, type=st.just("heard"), text=TEXTS),
    st.builds(ThreadEvent, type=st.just("refusal"), is_refused=st.just(True)),
    st.builds(
        ThreadEvent,
        type=st.just("end"),
        state=st.sampled_from(["succeeded", "failed", "cancelled"]),
        step_names=st.sampled_from([[], ["charge"]]),
    ),
)


@st.composite
def threads(draw: st.DrawFn) -> list[ThreadEvent]:
    """Draw the interleaved events of up to three turns."""
    events = []
    starts: dict[str, int] = {}
    for position, task in enumerate(draw(st.lists(st.sampled_from(TASKS), min_size=5, max_size=20)), 1):
        event = draw(OTHER_EVENTS if task in starts else MESSAGES)
        event.position = position
        event.turn = task
        event.turn_position = starts.setdefault(task, position)
        events.append(event)
    return events


@given(threads())
def test_each_call_is_followed_by_its_one_result(events: list[ThreadEvent]) -> None:
    for turn in turns_of(events, own_turns=["A"], left_out=[]):
        expected_ids: list[str] = []
        for message in turn.events:
            if message.type == "tool":
                assert message.tool_call_id == expected_ids.pop(0)
            else:
                assert not expected_ids
                expected_ids = [call.id for call in message.tool_calls]
        assert not expected_ids


@given(threads())
def test_what_has_failed_or_was_refused_is_not_sent_again(events: list[ThreadEvent]) -> None:
    for turn in turns_of(events, own_turns=[], left_out=[]):
        if turn.is_refused:
            assert not turn.events
            assert "secret" not in turn.note
        elif turn.has_failed:
            [message] = [each for each in turn.events if each.type == "user"]
            assert message.text.count("secret") * len("secret") <= FAILED_CHARS_MAX
            assert not message.attachments


@given(threads())
def test_a_turn_depends_only_on_its_own_events_and_leaves_them_unchanged(events: list[ThreadEvent]) -> None:
    originals = deepcopy(events)
    turns = turns_of(events, own_turns=["A"], left_out=[])
    assert events == originals
    assert turns == sorted(turns, key=lambda turn: (turn.is_own, turn.position))
    for turn in turns:
        own_events = [each for each in events if each.turn_position == turn.position]
        assert turns_of(own_events, own_turns=["A"], left_out=[]) == [turn]
