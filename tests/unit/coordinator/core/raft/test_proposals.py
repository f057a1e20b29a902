"""Outcomes reported to callers that propose a command or wait for a barrier."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest
from pysyncobj import FAIL_REASON

from coordinator.api.v1 import command_pb2
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, NoLeader, OutcomeUnknown, Overloaded
from coordinator.core.raft.protocol.consensus import Consensus
from coordinator.core.raft.protocol.engine import Callback
from coordinator.core.raft.protocol.proposals import Proposals, error_of
from tests.support.raft.machine import command


@pytest.mark.parametrize(
    ("reason", "error"),
    [
        (FAIL_REASON.QUEUE_FULL, Overloaded),
        (FAIL_REASON.MISSING_LEADER, NoLeader),
        (FAIL_REASON.NOT_LEADER, NoLeader),
        (FAIL_REASON.DISCARDED, NoLeader),
        (FAIL_REASON.REQUEST_DENIED, InvalidRequest),
        (FAIL_REASON.LEADER_CHANGED, OutcomeUnknown),
        (FAIL_REASON.UNKNOWN_OUTCOME, OutcomeUnknown),
    ],
)
def test_each_failure_reason_maps_to_one_error(reason: int, error: type[CoordinatorError]) -> None:
    """An error is definite only if PySyncObj's source shows that the command was not and cannot be applied."""
    assert type(error_of(reason)) is error
    assert error_of(reason).DEFINITE is (error is not OutcomeUnknown)


async def test_without_a_leader_nothing_is_queued() -> None:
    """Having no leader until the deadline is a definite failure: the command was never sent."""
    proposals = Proposals("m1", lambda: None)
    with pytest.raises(NoLeader, match="master m1 cannot reach a leader"):
        await proposals.propose(command("x"), 0.01)


async def test_proposal_slots_are_released(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed or cancelled proposal releases its in-flight slot."""
    monkeypatch.setattr("coordinator.core.raft.protocol.proposals.PROPOSALS_MAX", 2)
    proposals = Proposals("m1", lambda: None)
    waiting = [asyncio.create_task(proposals.propose(command("x"), 60.0)) for _ in range(2)]
    await asyncio.sleep(0)
    with pytest.raises(Overloaded, match="2 proposals are in flight"):
        await proposals.propose(command("y"), 0.01)
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    with pytest.raises(NoLeader):
        await proposals.propose(command("z"), 0.01)


class Engine:
    """A fake engine that queues commands for the test to answer."""

    def __init__(self) -> None:
        self.asked: asyncio.Queue[Callback] = asyncio.Queue()

    def propose(self, payload: bytes, callback: Callback, *, is_urgent: bool) -> None:
        """Queue the callback."""
        self.asked.put_nowait(callback)


def proposals() -> tuple[Engine, Proposals]:
    """Return a fake engine and the proposals of a master that knows a leader."""
    engine, made = Engine(), Proposals("m1", lambda: None)
    made.consensus = cast(Consensus, engine)
    made.leader_known.set()
    return engine, made


async def test_a_barrier_outlives_a_change_of_leader() -> None:
    """An unknown outcome fails a command, but a barrier is simply retried."""
    engine, made = proposals()
    waiting = asyncio.create_task(made.barrier())
    (await engine.asked.get())(None, FAIL_REASON.LEADER_CHANGED)
    (await engine.asked.get())(command_pb2.CommandResult(), FAIL_REASON.SUCCESS)
    await waiting
    command = asyncio.create_task(made.propose(command_pb2.Command()))
    (await engine.asked.get())(None, FAIL_REASON.LEADER_CHANGED)
    with pytest.raises(OutcomeUnknown):
        await command


async def test_a_barrier_ends_with_its_master() -> None:
    """A barrier on a stopping master fails with NoLeader, not with an unknown outcome."""
    engine, made = proposals()
    waiting = asyncio.create_task(made.barrier())
    await engine.asked.get()
    made.halt()
    with pytest.raises(NoLeader, match="m1 stopped"):
        await waiting
    await made.close()


async def test_a_command_that_the_old_leader_refused_is_proposed_again() -> None:
    """The refusal is definite, so the caller sees only the second outcome."""
    engine, made = proposals()
    proposing = asyncio.create_task(made.propose(command("x")))
    (await engine.asked.get())(None, FAIL_REASON.NOT_LEADER)
    result = command_pb2.CommandResult()
    (await engine.asked.get())(result, FAIL_REASON.SUCCESS)
    assert await proposing is result


async def test_an_answer_for_a_cancelled_proposal_is_dropped() -> None:
    """The engine's callback does not raise, which would stop the node."""
    engine, made = proposals()
    proposing = asyncio.create_task(made.propose(command("x")))
    answer = await engine.asked.get()
    proposing.cancel()
    answer(command_pb2.CommandResult(), FAIL_REASON.SUCCESS)
    with pytest.raises(asyncio.CancelledError):
        await proposing


async def test_an_answer_just_before_the_deadline_counts() -> None:
    """After a stall, the answer and the timeout are handled in the same iteration of the event loop."""
    engine, made = proposals()
    proposing = asyncio.create_task(made.propose(command("x"), 60.0))
    answer = await engine.asked.get()
    (future,) = made._waiting
    result = command_pb2.CommandResult()
    answer(result, FAIL_REASON.SUCCESS)
    made._expire(future)
    assert await proposing is result


async def test_a_stopped_master_proposes_nothing() -> None:
    """The failure is definite, although the master last knew a leader."""
    _, made = proposals()
    made.consensus = None
    with pytest.raises(NoLeader, match="master m1 is not running"):
        await made.propose(command("x"))
