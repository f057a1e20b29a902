"""Keep a person's answer from being applied to another question than the one that they were shown.

The invariant: the handler gets an answer only if it has asked the recorded question, if it has acted on that answer
before, or if an operator has accepted this very change.

A wait's prompt is compared once the answer is there, because a wait that times out has no answer to misapply. The
built-in questions are not compared here. Their signals' names come from steps that are identified by the questions'
data, so their wording may change.
"""

from __future__ import annotations

from coordinator.features.tasks.differences import Difference, difference_id
from worker_agent.errors import NonDeterministic
from worker_agent.protocol.requests import Invocation
from worker_agent.runtime.replay.fatal import Fatal
from worker_agent.runtime.replay.identity import digest
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.values import RecordedValues

STORED_CHARS_MAX = 2_000
QUOTED_CHARS_MAX = 120
"""Two quotations and the advice must fit into a task's error."""
ADVICE = (
    "restore the old code, or cancel the task; `clusterctl tasks keep-replies` applies the answer to the new question, "
    "so use it only if just the wording differs"
)


class Questions:
    """The questions of one attempt's waits. Each is known by the path of its wait."""

    def __init__(self, *, journal: Journal, values: RecordedValues, fatal: Fatal, invocation: Invocation) -> None:
        self._journal = journal
        self._values = values
        self._fatal = fatal
        self._invocation = invocation

    def record(self, path: str, prompt: str) -> None:
        """Record what a wait asks, with the next write."""
        self._values.remember(_value_name(path), {"digest": digest(prompt), "text": prompt[:STORED_CHARS_MAX]})

    async def compare(self, path: str, prompt: str, *, end_path: str) -> NonDeterministic | None:
        """Return the error that must pause the task if a wait gets an answer, or None. Call it before the wait's end.

        Raises:
            NonDeterministic: In a rehearsal, which never gets as far as an open wait's answer.
        """
        recorded = await self._values.recall(_value_name(path))
        if recorded is None or recorded["digest"] == digest(prompt) or self._is_settled(end_path):
            return None
        # A signal's name may be random, and one change must give all its tasks the same difference.
        summary = "a wait asks another question than the one that was shown"
        advice = f"{ADVICE}. Take what a prompt says from a step, ctx.state or ctx.now()"
        difference = Difference(summary=summary, advice=advice, can_keep_reply=True)
        if self.is_accepted(difference, change=[path, prompt]):
            return None
        error = NonDeterministic(difference, quote_both(recorded["text"], prompt))
        if self._invocation.is_rehearsal:
            self._fatal.fail(error)
        return error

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
