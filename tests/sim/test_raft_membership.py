"""Add and remove masters during random faults, under the invariants of raft/checks.py.

SIM_SEED=4711 tools/test tests/sim/test_raft_membership.py -k test_seed    reproduce one seed
SIM_SEEDS=5000 tools/test -m campaign -k membership                        run many, starting at SIM_FIRST
"""

from __future__ import annotations

from functools import partial
from itertools import product

import pytest

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Member
from coordinator.common.model.codec import member_to_proto
from tests.sim.raft import directed
from tests.sim.raft.master import Master
from tests.sim.raft.resizing import ResizingWorld, plan_of
from tests.sim.raft.world import LIVE_S_MAX, World, run_seed
from tests.sim.seeds import of_the_suite, run_campaign


def run(seed: int) -> ResizingWorld:
    world = run_seed(seed, plan_of(seed), world_type=ResizingWorld)
    assert isinstance(world, ResizingWorld)
    return world


@pytest.mark.parametrize("seed", of_the_suite())
def test_seed(seed: int) -> None:
    """The masters stay safe while they change, and settle on the right number of voters afterwards."""
    run(seed)


def test_a_sole_voter_commits_only_what_it_has_synced() -> None:
    """It commits in the tick in which it is elected. A learner must not apply an entry that a power cut can undo."""
    with directed.running(1) as world:
        master = world.masters["m1"]
        master.start()
        directed.run(world, lambda: master.consensus and master.consensus.is_ready_leader, "it leads again")
        assert not master.raft_log.is_dirty


def _change(voters: str, learners: str = "") -> command_pb2.Command:
    members = [Member(f"m{n}", f"m{n}:1", f"m{n}:2", f"m{n}:3", n in voters) for n in sorted(voters + learners)]
    return command_pb2.Command(set_members=command_pb2.SetMembers(members=map(member_to_proto, members)))


def _accepted(world: World, master: Master, *commands: command_pb2.Command) -> list[bool]:
    """Propose the commands together, and return which of them were applied."""
    outcomes: dict[int, bool] = {}

    def propose(number: int, master: Master) -> None:
        master.propose(commands[number], lambda result, error: outcomes.update({number: error is None}))

    for number in range(len(commands)):
        master.enqueue(partial(propose, number))
    directed.run(world, lambda: len(outcomes) == len(commands), "every command is answered")
    return [outcomes[number] for number in sorted(outcomes)]


def test_only_safe_changes_are_appended() -> None:
    """A change comes from the leader, keeps its vote, changes one voter, and waits for the one before."""
    with directed.running(3) as world:
        leader = world.leader()
        assert leader is not None
        own = leader.id[1]
        first, second = sorted(set("123") - {own})
        assert _accepted(world, world.masters[f"m{first}"], _change(own + first)) == [False]
        assert _accepted(world, leader, _change(first + second), _change(own)) == [False, False]
        assert _accepted(world, leader, _change(own + first, second), _change(own, first + second)) == [True, False]


@pytest.mark.full
def test_a_demotion_survives_the_leaders_power_cut() -> None:
    """If only the demoted master of two kept the change, neither could be elected. Cut the power at every callback."""
    for calls, seed in product(range(8), range(3)):
        with directed.running(3, seed) as world:
            leader = world.leader()
            assert leader is not None
            own = leader.id[1]
            first, second = sorted(set("123") - {own})
            assert _accepted(world, leader, _change(own + first, second)) == [True]
            world.run_until(world.now_s + 0.1)
            leader.fuse_is_power, leader.calls_left = True, calls
            leader.enqueue(partial(Master.propose, command=_change(own, first + second), answer=lambda *_: None))
            world.run_until(world.now_s + 1.0)
            leader.start()
            world.commit(command_pb2.Command(request_id="live", barrier=command_pb2.Barrier()), LIVE_S_MAX)


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_membership_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Run SIM_SEEDS seeds beyond those of the suite."""
    run_campaign(run, 1_000, capsys)
