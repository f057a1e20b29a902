"""Leaders that stop or stand still, in virtual time: how soon another one leads, and what the old one still answers."""

from __future__ import annotations

from coordinator.api.v1 import command_pb2
from coordinator.machine.state import State
from coordinator.model.errors import CoordinatorError
from tests.sim.raft.directed import run, running
from tests.sim.raft.master import Master
from tests.sim.raft.world import LIVE_S_MAX, World

STOOD_STILL_S = 60.0
HAND_OVER_S_MAX = 0.15
"""Half of the shortest election timeout."""


def leader_of(world: World) -> Master:
    """The master that leads."""
    leader = world.leader()
    assert leader is not None
    return leader


def test_a_clean_stop_costs_no_election_timeout() -> None:
    """The leader hands over before it goes, so another one leads sooner than anybody could have missed it."""
    with running(3) as world:
        old = leader_of(world)
        began_s = world.now_s
        old.stop()
        run(world, lambda: world.leader() not in (None, old), "another one leads")
        assert world.now_s - began_s < HAND_OVER_S_MAX


def test_a_leader_that_stalled_for_a_minute_answers_no_stale_read() -> None:
    """What it was asked meanwhile it answers with what was committed elsewhere, or not at all."""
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
