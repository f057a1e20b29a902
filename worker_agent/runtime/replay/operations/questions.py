"""Keep a person's answer from being applied to another question than the one that they were shown.

The invariant: the handler gets an answer only if it has asked the recorded question, if it has acted on that answer
before, or if an operator has accepted this very change.

A wait's prompt is compared once the answer is there, because a wait that times out has no answer to misapply. The
built-in questions are not compared here. Their signals' names come from steps that are identified by the questions'
data, so their wording may change.

A button's answer names its question, and ends no other wait (../pending.py). A plain signal has only a name. So once a
question has gone unanswered, a plain signal of that name may be its late answer, and pauses a wait that asks another.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypedDict

from coordinator.fleet.tasks.differences import Difference, difference_id
from worker_agent.common.protocol.requests import Invocation, Signal
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.fatal import Fatal
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.values import RecordedValues

STORED_CHARS_MAX = 2_000
QUOTED_CHARS_MAX = 120
"""The maximum length of a prompt's excerpt in an error. Two excerpts and the advice must fit into a task's error."""
ADVICE = (
    "restore the old code, or cancel the task; `clusterctl tasks keep-replies` applies the answer to the new question, "
    "so use it only if just the wording differs"
)
UNANSWERED_MAX = 2
"""The number of distinct unanswered prompts that are remembered for each signal name.

Two are enough, because at least one of them differs from any later prompt.
"""
_LATE_ANSWER = Difference(
    summary="a signal may be the late answer to an earlier question",
    advice=(
        "ask its sender; `clusterctl tasks keep-replies` applies it to the new question, or else cancel the task. "
        "Give each question its own signal name, or ask again with the same prompt"
    ),
    can_keep_reply=True,
)


class _Shown(TypedDict):
    """The stored form of a prompt."""

    digest: str
    text: str


@dataclass
class Question:
    """The recorded prompt of one wait, and the state that decides whether an answer may be applied to it."""

    path: str
    shown: _Shown | None
    """The prompt that was recorded when the wait began, or None if the wait has no prompt."""
    unanswered: dict[str, list[_Shown]] = field(default_factory=dict)
    """By signal name, the prompts of the earlier waits that have timed out since that signal last answered one."""
    refusal: NonDeterministic | None = None
    """The error that must pause the task if the wait gets an answer."""


class Questions:
    """Records the prompt of each wait by the wait's path, and detects answers that were meant for another prompt."""

    def __init__(self, *, journal: Journal, values: RecordedValues, fatal: Fatal, invocation: Invocation) -> None:
        self._journal = journal
        self._values = values
        self._fatal = fatal
        self._invocation = invocation

    def record(self, path: str, prompt: str) -> None:
        """Record what a wait asks, with the next write."""
        self._values.remember(_value_name(path), _Shown(digest=digest(prompt), text=prompt[:STORED_CHARS_MAX]))

    async def load(self, path: str, prompt: str, *, signals: Sequence[str], end_path: str) -> Question:
        """Return a wait's question, and compare it with the recorded one. Call it before the wait's end.

        Raises:
            NonDeterministic: An answer would pause the task, and this is a dry run (`Invocation.is_rehearsal`), which
                never gets as far as the answer.
        """
        shown = await self._values.recall(_value_name(path))
        question = Question(path, shown)
        if shown is None or self._is_settled(end_path):
            return question
        for name in signals:
            question.unanswered[name] = await self._values.recall(_unanswered_name(name)) or []
        question.refusal = self._compare(path, shown, prompt) or await self._recall_late_answer(path)
        if question.refusal and self._invocation.is_rehearsal:
            self._fatal.fail(question.refusal)
        return question

    def note_timeout(self, question: Question) -> None:
        """Record that a wait's question has gone unanswered, with the next write."""
        shown = question.shown
        if shown is None:
            return
        for name, earlier in question.unanswered.items():
            if shown not in earlier:
                self._values.remember(_unanswered_name(name), [*earlier, shown][-UNANSWERED_MAX:])

    def note_answer(self, question: Question, answer: Signal) -> None:
        """Set `question.refusal` if the signal may be a late answer to an earlier, different prompt.

        The finding is recorded with the next journal write.
        """
        shown = question.shown
        earlier = question.unanswered.get(answer.name)
        if shown is None or not earlier:
            return
        # The sender has now reached this question, or an operator will say so. Later signals are not in doubt.
        self._values.remember(_unanswered_name(answer.name), [])
        others = [each for each in earlier if each != shown]
        names_its_question = bool(answer.asked_unix_ms)
        if others and not names_its_question:
            detail = quote_both(others[-1]["text"], shown["text"])
            self._values.remember(_late_answer_name(question.path), detail)
            question.refusal = question.refusal or NonDeterministic(_LATE_ANSWER, detail)

    def _compare(self, path: str, shown: _Shown, prompt: str) -> NonDeterministic | None:
        if shown["digest"] == digest(prompt):
            return None
        # A signal's name may be random, and one change must give all its tasks the same difference.
        summary = "a wait asks another question than the one that was shown"
        advice = f"{ADVICE}. Take what a prompt says from a step, ctx.state or ctx.now()"
        difference = Difference(summary=summary, advice=advice, can_keep_reply=True)
        if self.is_accepted(difference, change=[path, prompt]):
            return None
        return NonDeterministic(difference, quote_both(shown["text"], prompt))

    async def _recall_late_answer(self, path: str) -> NonDeterministic | None:
        """Return the refusal that `note_answer` has set earlier, unless an operator has kept the answer."""
        detail = await self._values.recall(_late_answer_name(path))
        if detail is None or self.is_accepted(_LATE_ANSWER, change=_late_answer_name(path)):
            return None
        return NonDeterministic(_LATE_ANSWER, detail)

    def is_accepted(self, difference: Difference, *, change: object) -> bool:
        """Return whether an operator has accepted a difference, now or for the same `change` in an earlier attempt."""
        name = f"accepted {digest(change)}"
        if name in self._journal.values:
            return True
        if difference_id(self._invocation.name, difference.summary) not in self._invocation.accepted_differences:
            return False
        self._values.remember(name, True)
        return True

    def _is_settled(self, end_path: str) -> bool:
        """Return whether a wait has timed out, or the handler has acted on its answer."""
        end = self._journal.unmatched.get(end_path)
        if end is None or end.kind != "wake":
            return False
        if end.woken_by is None:
            return True
        later = [each for each in self._journal.unmatched.values() if each.began_after >= end.number]
        # A commit does not count, because one may precede the very step that the answer allows.
        return any(each.role == "effect" or each.output for each in later if each.kind != "commit")


def quote_both(shown: str, asked: str) -> str:
    """Quote two questions, from shortly before their first difference."""
    shorter = min(len(shown), len(asked))
    first_difference = next((index for index in range(shorter) if shown[index] != asked[index]), shorter)
    start = max(0, first_difference - QUOTED_CHARS_MAX // 2)
    end = start + QUOTED_CHARS_MAX
    return f"it was {shown[start:end]!r}, and is now {asked[start:end]!r}"


def _value_name(path: str) -> str:
    return f"{path}/question"


def _late_answer_name(path: str) -> str:
    return f"{path}/late answer"


def _unanswered_name(signal: str) -> str:
    """It is under no path, so it outlasts a step in which the question was asked."""
    return f"unanswered {signal}"
