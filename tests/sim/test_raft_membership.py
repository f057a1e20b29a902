"""Add and remove masters during random faults, under the invariants of raft/checks.py.

SIM_SEED=4711 tools/test tests/sim/test_raft_membership.py -k test_seed    replay one seed
SIM_SEEDS=5000 tools/test -m campaign -k membership                        run many, starting at SIM_FIRST
"""

from __future__ import annotations

import pytest

from tests.sim.raft.resizing import ResizingWorld, plan_of
from tests.sim.raft.world import run_seed
from tests.sim.seeds import of_the_suite, run_campaign


def run(seed: int) -> ResizingWorld:
    world = run_seed(seed, plan_of(seed), world_type=ResizingWorld)
    assert isinstance(world, ResizingWorld)
    return world


@pytest.mark.parametrize("seed", of_the_suite())
def test_seed(seed: int) -> None:
    """The masters stay safe while they change, and settle on the right number of voters afterwards."""
    run(seed)


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_membership_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Run SIM_SEEDS seeds beyond those of the suite."""
    run_campaign(run, 1_000, capsys)
