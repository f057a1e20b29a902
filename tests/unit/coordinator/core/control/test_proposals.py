"""Proposal tracking and timers for the controllers."""

from __future__ import annotations

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.errors import NoLeader, TimedOut
from coordinator.core.control.interface import ProposalEnded, Propose, Tokens
from coordinator.core.control.proposals import BACKOFF_S, BACKOFF_S_MAX, Ended, ProposalOutcome, Proposals
from coordinator.core.control.timers import Timers, earliest

NOW = Monotonic(10.0)


def barrier() -> command_pb2.Command:
    """Return an arbitrary command."""
    return command_pb2.Command(barrier=command_pb2.Barrier())


def applied(index: int) -> command_pb2.CommandResult:
    """Return the result of an applied command."""
    return command_pb2.CommandResult(applied=command_pb2.Applied(index=index))


def refused(code: command_pb2.RefusalCode.ValueType) -> command_pb2.CommandResult:
    """Return the result of a refused command."""
    return command_pb2.CommandResult(refusal=command_pb2.Refusal(code=code, message="no"))


def propose(book: Proposals, now: float = NOW, index: int = 5) -> Propose | None:
    """Return a proposal for the subject "s", or None if none is allowed."""
    actions = book.propose(Monotonic(now), index, "s", barrier())
    return actions[0] if actions else None


def test_one_proposal_per_subject_is_in_flight() -> None:
    """A second proposal for a subject waits for the first; other subjects do not wait."""
    book = Proposals("moves", Tokens())
    first = propose(book)
    assert first is not None
    assert first.command.cause == "moves/s/5"
    assert propose(book) is None
    assert book.propose(NOW, 5, "t", barrier()) != ()
    assert len(book) == 2


def test_subject_stays_blocked_until_the_result_is_applied() -> None:
    """The result may come before the state; nothing is decided in between."""
    book = Proposals("moves", Tokens())
    first = propose(book)
    assert first is not None
    assert book.end(NOW, ProposalEnded(first.token, applied(6), None)) == Ended("s", ProposalOutcome.APPLIED)
    assert not book.is_free(NOW, 5, "s")
    assert book.free_at(NOW, 5, "s") == NOW + BACKOFF_S
    assert book.is_free(NOW, 6, "s")


def test_consecutive_failures_back_off() -> None:
    """A command that can never succeed is proposed a few times a minute, not a thousand times a second."""
    book = Proposals("moves", Tokens())
    now: float = NOW
    rests = []
    for _ in range(8):
        action = propose(book, now)
        assert action is not None
        book.end(Monotonic(now), ProposalEnded(action.token, None, NoLeader("nobody leads")))
        free_at = book.next_free(Monotonic(now))
        assert free_at is not None
        rests.append(round(free_at - now, 6))
        now = free_at
    assert rests == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, BACKOFF_S_MAX, BACKOFF_S_MAX]
    assert book.next_free(Monotonic(now + 60)) is None


def test_proposal_outcomes_are_distinguished() -> None:
    """Stale, refused, definitely not applied and unknown are distinct outcomes."""
    book = Proposals("moves", Tokens())
    ends = [
        (refused(command_pb2.REFUSAL_CODE_STALE), None, ProposalOutcome.STALE),
        (refused(command_pb2.REFUSAL_CODE_PRECONDITION), None, ProposalOutcome.REFUSED),
        (None, NoLeader("x"), ProposalOutcome.NOT_APPLIED),
        (None, TimedOut("x"), ProposalOutcome.UNKNOWN),
        (None, None, ProposalOutcome.UNKNOWN),
    ]
    now: float = NOW
    for result, error, outcome in ends:
        now += 100
        action = propose(book, now)
        assert action is not None
        ended = book.end(Monotonic(now), ProposalEnded(action.token, result, error))
        assert ended is not None
        assert ended.outcome is outcome


def test_results_of_other_controllers_are_ignored() -> None:
    """A controller ignores the results of other controllers' proposals."""
    book = Proposals("moves", Tokens())
    assert book.end(NOW, ProposalEnded(77, applied(6), None)) is None


def test_timers_fire_once_at_their_latest_deadline() -> None:
    """A timer that was replaced or cleared does not fire at its old time."""
    timers = Timers[str]()
    timers.set("a", Monotonic(5.0))
    timers.set("b", Monotonic(3.0))
    timers.set("a", Monotonic(4.0))
    timers.set("c", Monotonic(1.0))
    timers.set("c", None)
    assert timers.next_wake() == 3.0
    assert timers.take_due(Monotonic(4.5)) == ["b", "a"]
    assert timers.next_wake() is None
    assert timers.take_due(Monotonic(9.0)) == []


def test_earliest_treats_none_as_never() -> None:
    """None stands for never."""
    assert earliest(None, Monotonic(2.0), Monotonic(1.0)) == 1.0
    assert earliest(None) is None
