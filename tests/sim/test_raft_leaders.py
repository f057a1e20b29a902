"""Leaders that stop or stall in virtual time: how soon another master leads, and what the old leader returns."""

from __future__ import annotations

from coordinator.api.v1 import command_pb2
from coordinator.common.model.errors import CoordinatorError
from coordinator.core.machine.state import State
from tests.sim.raft.directed import run, running
from tests.sim.raft.master import Master
from tests.sim.raft.world import LIVE_S_MAX, World

STOOD_STILL_S = 60.0
HAND_OVER_S_MAX = 0.15
"""Half of the shortest election timeout."""


def leader_of(world: World) -> Master:
    """Return the current leader."""
    leader = world.leader()
    assert leader is not None
    return leader


def test_a_clean_stop_costs_no_election_timeout() -> None:
    """A stopping leader hands off first, so its successor leads before any election timeout expires."""
    with running(3) as world:
        old = leader_of(world)
        began_s = world.now_s
        old.stop()
        run(world, lambda: world.leader() not in (None, old), "another one leads")
        assert world.now_s - began_s < HAND_OVER_S_MAX


def test_a_leader_that_stalled_for_a_minute_answers_no_stale_read() -> None:
    """A read sent during the stall either fails or reflects what the new leader committed."""
    answers: list[State | CoordinatorError | None] = []
    with running(3) as world:
        old = leader_of(world)
        old.pause()
        old.read(lambda state, error: answers.append(state or error))
        world.run_until(world.now_s + STOOD_STILL_S)
        command = command_pb2.Command(request_id="later", cause="later", barrier=command_pb2.Barrier())
        index = world.commit(command, LIVE_S_MAX)
        assert not answers
        old.resume()
        run(world, lambda: answers, "it answers")
        (answer,) = answers
        assert isinstance(answer, CoordinatorError) or (answer is not None and answer.index >= index)
