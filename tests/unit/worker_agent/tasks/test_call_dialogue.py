"""What a call does, given what the caller does and the events of their thread."""

from typing import Any

import pytest

from coordinator.api.v1.thread_pb2 import ThreadEvent, ToolCall
from worker_agent.tasks.gateway.calls import dialogue
from worker_agent.tasks.gateway.calls.dialogue import Action, Answer, Dialogue, Post, ReportHeard, Speak, Stop

END = Speak("", is_last=True)


def said(text: str) -> Speak:
    return Speak(text, is_last=True)


def event(call: Dialogue, kind: str, now_s: float = 0, **fields: Any) -> list[Action]:
    return call.on_events(now_s, [ThreadEvent(type=kind, **{"turn": "t", "turn_position": 1, **fields})])


def speak_over(call: Dialogue, reported: str) -> list[Action]:
    """Interrupt with words, and return what precedes their turn."""
    call.on_interrupt(3, reported)
    *actions, post = call.on_prompt(4, "Wait")
    assert isinstance(post, Post)
    return actions


@pytest.fixture
def call() -> Dialogue:
    """A call whose first turn, "t", has begun."""
    call = Dialogue("c")
    assert call.on_prompt(0, "Hi") == [Post("c.1", "Hi")]
    assert event(call, "user", id="c.1", position=1) == []
    return call


def test_tokens_are_spoken_once_and_reasoning_never(call: Dialogue) -> None:
    assert event(call, "draft", id="m", reasoning="Hm") == []
    assert event(call, "draft", id="m", text="Good ") == [Speak("Good ", is_last=False)]
    assert event(call, "draft", id="m", text="Good ", reasoning="Hm", is_reset=True) == []  # After a failover.
    assert event(call, "assistant", id="m", text="Good day", reasoning="Hm") == [Speak("day", is_last=False), END]
    assert event(call, "end", state="succeeded") == []
    assert call.wake_at_s is None
    assert call.on_prompt(9, "Bye") == [Post("c.2", "Bye")]


@pytest.mark.parametrize(
    ("reported", "heard"),
    [
        ("", ""),
        ("Let me", "Let me"),
        ("Let me look. One moment, please.", "Let me look."),
        ("it is 5", "Let me look. It is 5"),
        ("It is five", "It is five"),
    ],
)
def test_an_interruption_reports_what_was_heard_without_our_own_words(
    call: Dialogue, reported: str, heard: str
) -> None:
    event(call, "assistant", id="m1", text="Let me look.")
    assert call.on_advance(2) == [said(dialogue.ONE_MOMENT)]
    event(call, "draft", id="m2", text="It is 5 degrees")
    assert speak_over(call, reported) == [Stop("t"), ReportHeard(1, heard)]
    assert event(call, "draft", id="m2", text=" outside") == []


def test_markdown_is_not_read_aloud(call: Dialogue) -> None:
    assert event(call, "draft", id="m", text="**") == []
    assert event(call, "draft", id="m", text="Six** is `2 * 3`") == [Speak("Six is 2 * 3", is_last=False)]
    assert speak_over(call, "Six is") == [Stop("t"), ReportHeard(1, "Six is")]


def test_a_reply_that_was_heard_to_its_end_is_not_changed(call: Dialogue) -> None:
    event(call, "assistant", id="m", text="Good day.")
    event(call, "end", state="succeeded")
    assert speak_over(call, "Good day") == []


def test_a_caller_who_goes_on_gets_one_reply(call: Dialogue) -> None:
    """Even if the first half of the sentence is not stored yet."""
    assert call.on_prompt(1, "I want") == [Stop("t"), ReportHeard(1, ""), Post("c.2", "I want", is_continuation=True)]
    assert call.on_prompt(1, "tea") == [Post("c.3", "tea", is_continuation=True)]
    assert event(call, "user", id="c.2", turn="u", position=4) == [Stop("u"), ReportHeard(4, "")]
    assert event(call, "draft", id="m", turn="u", text="What?") == []


def test_only_a_reply_ends_the_callers_message(call: Dialogue) -> None:
    event(call, "assistant", turn="", turn_position=2, position=2, text="Your train leaves at six.")
    assert call.on_prompt(1, "there")[-1] == Post("c.2", "there", is_continuation=True)
    event(call, "user", id="c.2", turn="u", position=4)
    event(call, "draft", id="m", turn="u", text="Hello")
    assert call.on_prompt(2, "Bye")[-1] == Post("c.3", "Bye")


@pytest.mark.parametrize("text", ["Okay.", "Mm-hm", "OK, thank you!", "Yeah, sure.", "Uh-huh."])
def test_an_acknowledgement_does_not_stop_a_turn(call: Dialogue, text: str) -> None:
    """Neither during the announcement, nor after it."""
    event(call, "assistant", id="m1", text="Let me look.")
    call.on_advance(2)
    call.on_interrupt(2, "Let me look. One moment")
    assert call.on_prompt(3, text) == []
    assert call.on_advance(12) == [said(dialogue.STILL_WORKING)]
    assert event(call, "draft", id="m2", text="It is 5") == [Speak("It is 5", is_last=False)]


@pytest.mark.parametrize("text", ["No.", "Stop", "Okay, but in Oslo.", "不要"])
def test_other_words_during_an_announcement_stop_the_turn(call: Dialogue, text: str) -> None:
    call.on_advance(2)
    call.on_interrupt(2, "One")
    assert call.on_prompt(3, text) == [Stop("t"), ReportHeard(1, ""), Post("c.2", text, is_continuation=True)]


def test_okay_is_a_message_unless_the_caller_was_asked_to_wait(call: Dialogue) -> None:
    """It may end the caller's own sentence, or answer the reply. An approval still needs its key."""
    assert call.on_prompt(1, "Okay")[-1] == Post("c.2", "Okay", is_continuation=True)
    event(call, "user", id="c.2", turn="u", position=4)
    event(call, "approval", id="a", turn="u", text="Pay?")
    assert call.on_prompt(2, "Okay") == [said(dialogue.HOW_TO_ANSWER)]
    call.on_key(3, "1")
    event(call, "assistant", id="m", turn="u", text="Shall I tell Bob?")
    event(call, "end", turn="u", state="succeeded")
    assert call.on_prompt(9, "Okay") == [Post("c.3", "Okay")]


def test_silence_is_announced_until_the_turn_fails(call: Dialogue) -> None:
    assert call.on_advance(1.9) == []
    assert call.on_advance(2) == [said(dialogue.ONE_MOMENT)]
    assert call.on_advance(11) == []
    assert call.on_advance(12) == [said(dialogue.STILL_WORKING)]
    assert event(call, "end", state="failed", error_code="internal_error", text="It failed.") == [said("It failed.")]
    assert call.on_advance(99) == []


def test_a_retry_that_says_something_else_starts_again(call: Dialogue) -> None:
    event(call, "draft", id="m", text="A fox")
    actions = event(call, "draft", id="m", text="A hen sat", is_reset=True)
    assert actions == [END, said(dialogue.STARTING_AGAIN), Speak("A hen sat", is_last=False)]
    assert speak_over(call, "A hen") == [Stop("t"), ReportHeard(1, "A hen")]


def test_approvals_are_asked_one_at_a_time_and_answered_by_keys(call: Dialogue) -> None:
    assert call.on_key(0, "1") == []
    pay = ToolCall(name="pay_bill", arguments='{"to_whom": "Bob"}')
    assert event(call, "approval", id="a", tool_calls=[pay]) == [
        said(f"Allow pay bill, to whom: Bob? {dialogue.HOW_TO_ANSWER}")
    ]
    assert event(call, "approval", id="b", text="Tip too?") == []
    assert call.wake_at_s is None
    call.on_interrupt(2, "Allow")
    assert call.on_prompt(5, "Yes!") == [said(dialogue.HOW_TO_ANSWER)]
    answer, question = call.on_key(6, "2")
    assert isinstance(answer, Answer)
    assert (answer.approval.id, answer.is_yes) == ("a", False)
    assert question == said(f"Tip too? {dialogue.HOW_TO_ANSWER}")
    assert event(call, "answer", approval_id="a") == []
    assert call.on_prompt(7, "Make it less") == [Post("c.2", "Make it less")]  # The owner withdraws the question.
    assert call.on_key(8, "1") == []


def test_a_reconnection_asks_only_the_open_question() -> None:
    events = [
        ThreadEvent(type="user", id="earlier.1", turn="t", position=1),
        ThreadEvent(type="approval", id="a", turn="t", text="Pay?"),
        ThreadEvent(type="answer", approval_id="a", turn="t"),
        ThreadEvent(type="approval", id="b", turn="t", text="Tip?"),
    ]
    assert Dialogue("c").on_events(0, events) == [said(f"Tip? {dialogue.HOW_TO_ANSWER}")]


def test_a_link_to_connect_an_account_is_declined_and_not_read_out(call: Dialogue) -> None:
    words, answer = event(call, "approval", id="a", text="Open https://example.com/?state=1", takes_code=True)
    assert words == said(dialogue.NEEDS_LINK)
    assert isinstance(answer, Answer)
    assert not answer.is_yes


def test_a_refused_message_is_reported() -> None:
    call = Dialogue("c")
    call.on_prompt(0, "Hi")
    assert call.on_refusal("c.1") == [said(dialogue.NOT_ACCEPTED)]
    assert call.wake_at_s is None


def test_a_reminder_can_be_interrupted() -> None:
    call = Dialogue("c")
    assert event(call, "assistant", id="r", text="Tea at five.", position=1) == [said("Tea at five.")]
    assert speak_over(call, "Tea") == [ReportHeard(1, "Tea")]


@pytest.mark.parametrize("words", ["", "Mm-hm"])
def test_a_cough_stops_nothing_and_the_sentence_is_said_again(call: Dialogue, words: str) -> None:
    event(call, "draft", id="m1", text="Sure. I am setting that")
    call.on_interrupt(1, "Sure. I am")
    assert event(call, "assistant", id="m1", text="Sure. I am setting that reminder.") == []
    assert event(call, "assistant", id="m2", text="It is set.") == []
    assert event(call, "end", state="succeeded") == []
    actions = call.on_prompt(2, words) + call.on_advance(1 + dialogue.PAUSE_S)
    assert actions == [said("I am setting that reminder. It is set.")]
    assert call.on_prompt(9, "Bye") == [Post("c.2", "Bye")]


def test_what_was_held_back_for_the_callers_words_was_not_heard(call: Dialogue) -> None:
    event(call, "draft", id="m", text="Sure.")
    call.on_interrupt(1, "Sure.")
    event(call, "assistant", id="m", text="Sure. It is set.")
    event(call, "end", state="succeeded")
    assert call.on_prompt(3, "At six") == [ReportHeard(1, "Sure."), Post("c.2", "At six")]


def test_a_question_is_neither_lost_to_a_cough_nor_answered_unheard(call: Dialogue) -> None:
    question = said(f"Pay Bob? {dialogue.HOW_TO_ANSWER}")
    event(call, "draft", id="m", text="Sure.")
    call.on_interrupt(1, "Sure.")
    assert event(call, "approval", id="a", text="Pay Bob?") == []
    assert call.on_key(2, "1") == [question]
    call.on_interrupt(3, "Pay")
    assert call.on_advance(3 + dialogue.PAUSE_S) == [question]
