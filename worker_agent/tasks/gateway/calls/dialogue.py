"""Decide what happens in a call, given what the caller does and the events of their thread. No I/O.

1. Each utterance of the caller is a turn. It stops the turn before it, unless that waits for an approval, which the
   owner then withdraws.
2. Nothing more of a stopped turn is spoken, and the thread is told what was heard of it.
3. While a turn runs, the line is never silent for long, whether a tool, the model or a failover is the cause.
4. Only a key answers an approval, because speech is misheard, and a "yes" may be meant for somebody in the room.
5. A caller who is kept waiting may say "okay". That is no turn, and stops nothing.
6. Only words stop a turn. Twilio reports any noise as an interruption, so that just pauses the speech. If no words
   follow, it resumes at the sentence that was cut off.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from coordinator.api.v1.thread_pb2 import ThreadEvent, ToolCall
from coordinator.apps.threads.controls import is_bare_answer
from coordinator.apps.threads.drafts import Addition, Drafts
from worker_agent.common.answers import NEEDS_FORM, find_misfit
from worker_agent.tasks.gateway.calls import speech
from worker_agent.tasks.gateway.calls.speech import NO_TURN, Utterance

FIRST_SILENCE_S = 2.0
LATER_SILENCE_S = 10.0
"""Seconds of silence in a running turn before the first "please wait" phrase, and between the later ones."""
PAUSE_S = 4.0
"""How long speech waits for the words of an interruption. Twilio sends them only when the caller has finished."""

ONE_MOMENT = "One moment, please."
STILL_WORKING = "I am still working on it."
STARTING_AGAIN = "Sorry, let me start again."
NOT_ACCEPTED = "Sorry, I could not take that. Please try again."
NEEDS_LINK = "That needs a link, which I cannot give you on the phone. Please ask me in a chat."
HOW_TO_ANSWER = "Press 1 for yes, or 2 for no."
_ANSWERS = {"1": True, "2": False}
_MARKDOWN_MARKS = re.compile(r"\*{2,}|#{2,}|`")
"""Markdown marks to remove before text is spoken. Models write them although they are told not to.

A single * or # stays: it may mean "times", or a phone key.
"""
_ACKNOWLEDGEMENT = re.compile(
    r"\W*(?:(?:ok|okay|all right|alright|right|sure|fine|good|great|yes|yeah|yep|thanks|thank you|no problem|got it"
    r"|take your time|uh.?huh|m+|m*hm+)\b\W*)+",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class Speak:
    """Send text to be spoken. Twilio holds back the end of a sentence until it has the last piece."""

    text: str
    is_last: bool


@dataclass(frozen=True)
class Post:
    """Start a turn. Call `on_refusal` if that fails."""

    message_id: str
    text: str
    is_continuation: bool = False
    """The caller has gone on speaking before any reply to their previous message."""


@dataclass(frozen=True)
class Stop:
    """Cancel a turn."""

    turn: str


@dataclass(frozen=True)
class ReportHeard:
    """Record in the thread that the caller has heard only `text` of the reply to the message at `position`."""

    position: int
    text: str


@dataclass(frozen=True)
class Answer:
    """Answer an approval."""

    approval: ThreadEvent
    is_yes: bool


Change: TypeAlias = Post | Stop | ReportHeard | Answer
"""An action that writes to the thread. Changes must be applied in the order in which `Dialogue` returns them."""
Action: TypeAlias = Speak | Change


@dataclass(frozen=True)
class _Pause:
    """The state while speech is paused: Twilio has reported an interruption, but no transcript of it yet."""

    until_s: float
    heard_letters: int
    resume_letters: int
    """The offset in the sent text, counted in letters and digits, whose sentence the speech resumes with."""
    rewritten: dict[int, str]
    """What was heard of a turn, by its position, if Twilio has reported other words than it was sent."""
    was_working: bool
    asked: ThreadEvent | None
    """The approval that was being asked."""


class Dialogue:
    """One connection of a call. Times are monotonic. `connection_id` makes the ids of its messages unique."""

    def __init__(self, connection_id: str) -> None:
        self._connection_id = connection_id
        self._posted_count = 0
        self._awaited_message = ""
        """The id of the caller's latest message, until the thread shows it."""
        self._turns: dict[str, int] = {}
        """The positions of the running turns that are spoken, by their ids."""
        self._approvals: list[ThreadEvent] = []
        """The unanswered approvals, oldest first. Only the first has been put to the caller."""
        self._drafts = Drafts()
        self._sent: list[Utterance] = []
        """What Twilio has been given since the caller last spoke."""
        self._is_mid_utterance = False
        self._pause: _Pause | None = None
        """The current pause after an interruption, if any. During it, new text is added to `_sent` but not spoken."""
        self._announce_at_s = 0.0
        self._has_announced = False

    @property
    def wake_at_s(self) -> float | None:
        """When to call `on_advance`."""
        if self._pause:
            return self._pause.until_s
        return self._announce_at_s if self._is_working else None

    @property
    def _is_working(self) -> bool:
        """Whether the caller is waiting for a turn."""
        return bool(self._awaited_message or (self._turns and not self._approvals))

    def on_connect(self, greeting: str) -> list[Action]:
        """Begin the call, or continue it."""
        return self._say(greeting)

    def on_advance(self, now_s: float) -> list[Action]:
        """Resume after a noise, or announce a turn that has been silent."""
        if self.wake_at_s is None or now_s < self.wake_at_s:
            return []
        if self._pause:
            return self._resume(now_s)
        text = STILL_WORKING if self._has_announced else ONE_MOMENT
        self._has_announced = True
        self._announce_at_s = now_s + LATER_SILENCE_S
        return self._say(text)

    # The caller

    def on_prompt(self, now_s: float, text: str) -> list[Action]:
        """Handle the transcript of the caller's speech, which usually stops the running turns and starts a new one."""
        if not text.strip():
            return []
        is_acknowledgement = bool(_ACKNOWLEDGEMENT.fullmatch(text))
        if self._approvals and (is_acknowledgement or is_bare_answer(text)):
            if self._is_question_unheard():
                return self._resume(now_s)
            self._pause = None
            return self._say(HOW_TO_ANSWER)
        was_kept_waiting = self._is_working or (self._pause and self._pause.was_working)
        # Before anything has been said to the caller, it is the rest of their own message.
        if is_acknowledgement and was_kept_waiting and self._sent:
            return self._resume(now_s)
        # A turn that has spoken is past its guard, even if the thread has not stored that yet.
        has_replied = any(each.position in self._turns.values() for each in self._sent)
        is_continuation = self._is_working and not has_replied
        actions = self._end_utterance() + self._stop_turns(self._heard_before_pause())
        self._pause = None
        self._sent = []
        self._turns = {}
        self._approvals = []
        self._posted_count += 1
        self._awaited_message = f"{self._connection_id}.{self._posted_count}"
        self._has_announced = False
        self._announce_at_s = now_s + FIRST_SILENCE_S
        return [*actions, Post(self._awaited_message, text, is_continuation=is_continuation)]

    def on_interrupt(self, now_s: float, reported: str) -> None:
        """Take Twilio's report that it has heard something, and has dropped the text after `reported`."""
        if self._pause:
            self._pause = replace(self._pause, until_s=now_s + PAUSE_S)
            return
        heard_letters = speech.count_heard(self._sent, reported)
        heard = speech.cut_turns(self._sent, heard_letters or 0)
        if self._is_working and not heard and not self._is_mid_utterance:  # Only an announcement was cut off.
            return
        is_rewritten = heard and heard_letters is None  # As a number may be.
        self._pause = _Pause(
            until_s=now_s + PAUSE_S,
            heard_letters=heard_letters or 0,
            resume_letters=heard_letters or speech.count_letters(self._sent[:-1]),
            rewritten={max(heard): reported} if is_rewritten else {},
            was_working=self._is_working,
            asked=self._approvals[0] if self._approvals else None,
        )

    def _heard_before_pause(self) -> dict[int, str]:
        """Return what was heard of each turn that was cut off, by its position."""
        if self._pause is None or self._pause.asked:
            return {}
        return speech.cut_turns(self._sent, self._pause.heard_letters) | self._pause.rewritten

    def _is_question_unheard(self) -> bool:
        return self._pause is not None and self._pause.asked != self._approvals[0]

    def _resume(self, now_s: float) -> list[Action]:
        """End any pause, and say what the caller has missed."""
        if self._pause is None:
            return []
        missed = speech.unheard_sentences(self._sent, self._pause.resume_letters)
        self._pause = None
        self._announce_at_s = now_s + FIRST_SILENCE_S
        return [Speak(missed, is_last=not self._is_mid_utterance)] if missed else []

    def on_key(self, now_s: float, digit: str) -> list[Action]:
        """Handle a key press. A key that answers no approval is dropped, because it may be part of a PIN."""
        if not self._approvals or digit not in _ANSWERS:
            return []
        if self._is_question_unheard():
            return self._resume(now_s)
        self._pause = None
        approval = self._approvals[0]
        if find_misfit(approval.expects, _ANSWERS[digit]):
            return self._say(NEEDS_FORM)
        return [Answer(approval, is_yes=_ANSWERS[digit]), *self._close_approval(now_s, approval.id)]

    def _stop_turns(self, heard: dict[int, str]) -> list[Action]:
        """Stop the running turns. `heard` has the texts that were cut off; all else that was sent has been heard."""
        asking = {each.turn for each in self._approvals}
        stopped = {turn: position for turn, position in self._turns.items() if turn not in asking}
        reports = {position: speech.text_of_turn(self._sent, position) for position in stopped.values()} | heard
        for turn in stopped:
            del self._turns[turn]
        return [*map(Stop, stopped), *(ReportHeard(position, text) for position, text in reports.items())]

    # The thread

    def on_refusal(self, message_id: str) -> list[Action]:
        """Tell the caller that a message or an answer was not stored."""
        if message_id == self._awaited_message:
            self._awaited_message = ""
        return self._say(NOT_ACCEPTED)

    def on_events(self, now_s: float, events: Sequence[ThreadEvent]) -> list[Action]:
        """Handle the thread's next events and drafts, and return the resulting actions, such as text to speak."""
        # After a reconnection, the last turn arrives again, with the questions that have been answered.
        answered = {each.approval_id for each in events if each.type == "answer"}
        actions: list[Action] = []
        for event in events:
            if event.type != "approval" or event.id not in answered:
                actions += self._on_event(now_s, event)
        return actions

    def _on_event(self, now_s: float, event: ThreadEvent) -> list[Action]:
        if event.type == "user":
            return self._on_message(now_s, event)
        additions = self._drafts.add(event)
        if event.type in ("assistant", "notice") and event.turn_position == event.position:  # Such as a reminder.
            return self._say(event.text, event.position)
        if event.turn not in self._turns:
            return []

        actions: list[Action] = []
        for addition in additions:
            actions += self._add(now_s, addition, self._turns[event.turn])
        if event.type in ("assistant", "notice", "end"):
            actions += self._end_utterance()
        if event.type == "approval" and event.takes_code:  # The code is on a web page.
            actions += [*self._say(NEEDS_LINK), Answer(event, is_yes=False)]
        elif event.type == "approval":
            self._approvals.append(event)
            if len(self._approvals) == 1:
                actions += self._say(_question(event))
        elif event.type == "answer":
            actions += self._close_approval(now_s, event.approval_id)
        elif event.type == "waiting":
            actions += self._say(event.text)
        elif event.type == "end":
            del self._turns[event.turn]
            self._approvals = [each for each in self._approvals if each.turn != event.turn]
            if event.state in ("failed", "expired") and not event.taker:
                actions += self._say(event.text)
        return actions

    def _on_message(self, now_s: float, message: ThreadEvent) -> list[Action]:
        if message.id == self._awaited_message:
            self._awaited_message = ""
        elif message.id.startswith(f"{self._connection_id}."):  # The caller has spoken again before it was stored.
            return [Stop(message.turn), ReportHeard(message.position, "")]
        else:  # It is from before a reconnection.
            self._announce_at_s = now_s + FIRST_SILENCE_S
        self._turns[message.turn] = message.position
        return []

    def _close_approval(self, now_s: float, approval_id: str) -> list[Action]:
        was_asked = bool(self._approvals) and self._approvals[0].id == approval_id
        self._approvals = [each for each in self._approvals if each.id != approval_id]
        self._announce_at_s = now_s + FIRST_SILENCE_S
        return self._say(_question(self._approvals[0])) if was_asked and self._approvals else []

    # Speaking

    def _add(self, now_s: float, addition: Addition, position: int) -> list[Action]:
        """Speak more of a turn's message."""
        actions: list[Action] = []
        if addition.is_replacement:  # A retry says something else, and the thread no longer has the earlier words.
            retracted = [each for each in self._sent if each.message_id == addition.id]
            for utterance in retracted:
                utterance.position = NO_TURN
            if retracted and addition.text:
                actions += self._say(STARTING_AGAIN)
        text = _MARKDOWN_MARKS.sub("", addition.text)
        if not text:
            return actions
        if not self._is_mid_utterance or self._sent[-1].message_id != addition.id:
            actions += self._end_utterance()
            self._sent.append(Utterance(position, addition.id))
        self._sent[-1].text += text
        self._is_mid_utterance = True
        self._announce_at_s = now_s + FIRST_SILENCE_S
        return actions + self._speak(text, is_last=False)

    def _say(self, text: str, position: int = NO_TURN) -> list[Action]:
        """Speak a whole text."""
        if not text.strip():
            return []
        actions = self._end_utterance()
        self._sent.append(Utterance(position, text=text))
        return actions + self._speak(text, is_last=True)

    def _end_utterance(self) -> list[Action]:
        if not self._is_mid_utterance:
            return []
        self._is_mid_utterance = False
        return self._speak("", is_last=True)

    def _speak(self, text: str, *, is_last: bool) -> list[Action]:
        return [] if self._pause else [Speak(text, is_last)]


def _question(approval: ThreadEvent) -> str:
    sentences = [approval.text.strip(), *(f"Allow {_describe(call)}?" for call in approval.tool_calls)]
    question = " ".join(filter(None, sentences)) or f"Allow {approval.signal}?"
    return f"{question} {NEEDS_FORM if approval.expects.refuses_yes else HOW_TO_ANSWER}"


def _describe(call: ToolCall) -> str:
    """Return a tool call with all of its arguments, in words rather than as JSON."""
    name = call.name.replace("_", " ")
    try:
        arguments = json.loads(call.arguments or "{}")
    except ValueError, RecursionError:
        arguments = None
    if not isinstance(arguments, dict):
        return f"{name}, {call.arguments}"
    return ", ".join([name, *(f"{key.replace('_', ' ')}: {value}" for key, value in arguments.items())])
