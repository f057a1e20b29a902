"""Track a controller's pending proposals, at most one per subject.

A *subject* is a key that the controller chooses for what a command is about, such as a shard id or a worker id.

A controller decides from the state, which does not show a command until it is applied. Without tracking, it would
propose the same command again on every event. The rules:

1. While a command is pending, nothing else is proposed for its subject.
2. After it is applied at index `i`, the subject stays busy until the controller has seen the state at `i`. The result
   can arrive before the `Applied` event of the same entry.
3. After a refusal or failure, the subject backs off exponentially, so a command that cannot succeed does not fill the
   log.

`Proposals` applies all three and limits the wait of rule 2 to one backoff interval. `InFlight` applies the first two,
for controllers that schedule their own retries.
"""

from __future__ import annotations

import enum
from collections.abc import Hashable
from dataclasses import dataclass

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.backoff import backoff_s
from coordinator.core.control.interface import ProposalEnded, Propose, Tokens
from coordinator.core.control.timers import earliest

BACKOFF_S = 0.1
"""The first backoff interval. It doubles with each consecutive refusal or failure."""
BACKOFF_S_MAX = 5.0


class ProposalOutcome(enum.Enum):
    """How a proposal ended."""

    APPLIED = "applied"
    REFUSED = "refused"
    STALE = "stale"
    """Refused because the state changed since the decision."""
    NOT_APPLIED = "not applied"
    UNKNOWN = "unknown"
    """The proposal failed without a definite result, so the command may or may not have been applied."""


@dataclass(frozen=True, slots=True)
class Ended[Subject: Hashable]:
    """The outcome of one of the controller's own proposals."""

    subject: Subject
    outcome: ProposalOutcome
    reason: str = ""
    """Why it was not applied."""

    @property
    def applied(self) -> bool:
        """Whether the command is known to have been applied."""
        return self.outcome is ProposalOutcome.APPLIED

    @property
    def refusal(self) -> str:
        """The state machine's message if it refused the command, otherwise empty."""
        return (self.reason or "refused") if self.outcome in (ProposalOutcome.REFUSED, ProposalOutcome.STALE) else ""


@dataclass(slots=True)
class _Wait:
    until: Monotonic
    index: int
    """The Raft index of the applied command, or 0 after a failure. Seeing the state at it ends the wait early."""
    failures: int


class Proposals:
    """Pending proposals with backoff. Invariant: a subject has at most one pending proposal."""

    def __init__(self, controller: str, tokens: Tokens) -> None:
        self._controller = controller
        self._source = tokens
        self._tokens: dict[int, str] = {}
        self._in_flight: set[str] = set()
        self._waits: dict[str, _Wait] = {}

    def __len__(self) -> int:
        return len(self._in_flight)

    def is_free(self, now: Monotonic, index: int, subject: str) -> bool:
        """Return whether a controller that has seen the state at `index` may propose for the subject."""
        if subject in self._in_flight:
            return False
        wait = self._waits.get(subject)
        return wait is None or now >= wait.until or 0 < wait.index <= index

    def propose(self, now: Monotonic, index: int, subject: str, command: command_pb2.Command) -> tuple[Propose, ...]:
        """Set the command's cause and return its action, or nothing if the subject is not free."""
        if not self.is_free(now, index, subject):
            return ()
        command.cause = f"{self._controller}/{subject}/{index}"
        token = self._source.next()
        self._tokens[token] = subject
        self._in_flight.add(subject)
        return (Propose(token, command),)

    def end(self, now: Monotonic, event: ProposalEnded) -> Ended[str] | None:
        """Record a proposal's outcome. Returns None if it belongs to another controller."""
        subject = self._tokens.pop(event.token, None)
        if subject is None:
            return None
        self._in_flight.discard(subject)
        ended = _read(subject, event.result, event.error)
        if ended.outcome is ProposalOutcome.APPLIED and event.result is not None:
            self._waits[subject] = _Wait(Monotonic(now + BACKOFF_S), event.result.applied.index, 0)
        else:
            before = self._waits.get(subject)
            in_a_row = before is not None and now < before.until + BACKOFF_S_MAX
            failures = before.failures + 1 if before is not None and in_a_row else 1
            wait_s = backoff_s(failures, BACKOFF_S, BACKOFF_S_MAX)
            self._waits[subject] = _Wait(Monotonic(now + wait_s), 0, failures)
        return ended

    def free_at(self, now: Monotonic, index: int, subject: str) -> Monotonic | None:
        """Return when the subject's backoff ends, or None if it is free or has a pending proposal."""
        if subject in self._in_flight or self.is_free(now, index, subject):
            return None
        return self._waits[subject].until

    def next_free(self, now: Monotonic) -> Monotonic | None:
        """Return when the earliest backoff ends."""
        for subject in [subject for subject, wait in self._waits.items() if now >= wait.until + BACKOFF_S_MAX]:
            del self._waits[subject]
        return earliest(*(wait.until for wait in self._waits.values() if wait.until > now))

    def forget(self, subject: str) -> None:
        """Drop the backoff of a subject that no longer exists."""
        self._waits.pop(subject, None)


class InFlight[Subject: Hashable]:
    """Pending proposals without backoff."""

    def __init__(self, tokens: Tokens) -> None:
        self._tokens = tokens
        self._subject_of: dict[int, Subject] = {}
        self._busy: set[Subject] = set()
        self._unseen: dict[Subject, int] = {}
        """By subject, the Raft index of an applied command whose resulting state the controller has not seen yet."""

    def __len__(self) -> int:
        return len(self._busy)

    def __contains__(self, subject: Subject) -> bool:
        return subject in self._busy

    def propose(self, subject: Subject, command: command_pb2.Command) -> Propose:
        """Mark a free subject as busy and return the action."""
        assert subject not in self._busy, f"{subject!r} already has a pending proposal"
        token = self._tokens.next()
        self._subject_of[token] = subject
        self._busy.add(subject)
        return Propose(token, command)

    def on_ended(self, event: ProposalEnded, state_index: int) -> Ended[Subject] | None:
        """Record a proposal's outcome, or return None if it belongs to another controller.

        The subject stays busy if the command was applied after `state_index`. `on_state` then frees it.
        """
        subject = self._subject_of.pop(event.token, None)
        if subject is None:
            return None
        if event.result is not None and event.result.applied.index > state_index:
            self._unseen[subject] = event.result.applied.index
        else:
            self._busy.discard(subject)
        return _read(subject, event.result, event.error)

    def on_state(self, state_index: int) -> list[Subject]:
        """Free and return the subjects whose results the state now shows."""
        freed = [subject for subject, index in self._unseen.items() if index <= state_index]
        for subject in freed:
            del self._unseen[subject]
            self._busy.discard(subject)
        return freed


def _read[Subject: Hashable](
    subject: Subject, result: command_pb2.CommandResult | None, error: CoordinatorError | None
) -> Ended[Subject]:
    if error is not None or result is None:
        outcome = ProposalOutcome.NOT_APPLIED if error is not None and error.DEFINITE else ProposalOutcome.UNKNOWN
        return Ended(subject, outcome, str(error or "no result"))
    if result.HasField("applied"):
        return Ended(subject, ProposalOutcome.APPLIED)
    stale = result.refusal.code == command_pb2.REFUSAL_CODE_STALE
    return Ended(subject, ProposalOutcome.STALE if stale else ProposalOutcome.REFUSED, result.refusal.message)
