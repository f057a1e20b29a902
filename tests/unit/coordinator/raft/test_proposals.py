"""What those hear who proposed a command, or wait for a barrier."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest
from pysyncobj import FAIL_REASON

from coordinator.api.v1 import command_pb2
from coordinator.config.settings import RaftSettings
from coordinator.model.errors import CoordinatorError, InvalidRequest, NoLeader, OutcomeUnknown, Overloaded
from coordinator.raft.protocol.consensus import Consensus
from coordinator.raft.protocol.engine import Callback
from coordinator.raft.protocol.proposals import Proposals, error_of
from tests.support.raft_machine import command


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
def test_each_reason_is_one_error(reason: int, error: type[CoordinatorError]) -> None:
    """Definite only where PySyncObj's source shows that nothing was or can be applied."""
    assert type(error_of(reason)) is error
    assert error_of(reason).DEFINITE is (error is not OutcomeUnknown)


async def test_without_a_leader_nothing_is_queued() -> None:
    """No leader until the deadline is definite: the command never went anywhere."""
    proposals = Proposals("m1", RaftSettings(), lambda: None)
    with pytest.raises(NoLeader, match="master m1 cannot reach a leader"):
        await proposals.propose(command("x"), 0.01)


async def test_proposal_slots_are_released() -> None:
    """A proposal that failed or was cancelled frees its place among those in flight."""
    proposals = Proposals("m1", RaftSettings(proposals_max=2), lambda: None)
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
    """Takes commands, and answers none by itself."""

    def __init__(self) -> None:
        self.asked: asyncio.Queue[Callback] = asyncio.Queue()

    def propose(self, payload: bytes, callback: Callback, *, is_urgent: bool) -> None:
        """One more to be answered."""
        self.asked.put_nowait(callback)


def proposals() -> tuple[Engine, Proposals]:
    """Of a master that knows a leader."""
    engine, made = Engine(), Proposals("m1", RaftSettings(), lambda: None)
    made.consensus = cast(Consensus, engine)
    made.leader_known.set()
    return engine, made


async def test_a_barrier_outlives_a_change_of_leader() -> None:
    """What became of the first one is unknown, which matters for a command, and never for a barrier."""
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
    """Who waits for one hears that there is no leader here, and not that something may have been applied."""
    engine, made = proposals()
    waiting = asyncio.create_task(made.barrier())
    await engine.asked.get()
    made.halt()
    with pytest.raises(NoLeader, match="m1 stopped"):
        await waiting
    await made.close()
