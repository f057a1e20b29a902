"""Step the masters' wall clocks. The cluster stays safe and live, and a master with a good clock soon leads.

This is the world of raft/world.py, with clocks that stay wrong after all other faults are healed.

    SIM_SEED=4711 tools/test tests/sim/test_clock_seeds.py -k test_seed    reproduce one seed
"""

from __future__ import annotations

import random
from functools import cache
from statistics import median

import pytest

from tests.sim.raft import world as raft_world
from tests.sim.raft.checks import Violation
from tests.sim.raft.faults import Plan
from tests.sim.raft.master import Master
from tests.sim.raft.world import World, run_seed
from tests.sim.seeds import of_the_suite

SEEDS = 60
OTHERS = ("kill", "power", "pause", "cut_off", "split", "hole", "break", "slow_net", "transfer", "strand", "kill_all")
LIVE_S_MAX = 9.0
"""The only complete log may be on a master with a bad clock, which waits 4.8 s before it campaigns anyway."""
SETTLE_S = 2.0
WATCH_S = 4.0
FAR_S = 6.5
"""Safely above CLOCK_OFFSET_MAX_S: with clock rates 20% apart, offset estimates can be a second off."""


def plan_of(seed: int) -> Plan:
    """Return a plan with frequent clock steps and a few other faults."""
    rng = random.Random(f"{seed} clock plan")
    kinds = tuple(kind for kind in OTHERS if rng.random() < 0.3)
    return Plan(
        masters=rng.choice((3, 3, 5)),
        clients=3,
        seconds=rng.uniform(3.0, 6.0),
        fault_every_s=rng.choice((0.3, 0.6)),
        kinds=("step_wall",) * max(2, len(kinds)) + kinds,
    )


class ClockWorld(World):
    """A world that also checks which master leads after the faults are healed."""

    test_file = "tests/sim/test_clock_seeds.py"

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)  # type: ignore[arg-type]
        self.has_bad_clock = False

    def off_s(self, master: Master) -> float:
        """Return the true distance of a master's wall clock from the median."""
        walls = {id: each.wall_offset_ms / 1_000 for id, each in self.masters.items()}
        return abs(walls[master.id] - median(walls.values()))

    def play(self) -> None:
        """Run the usual scenario, then check during a fault-free period that the leader has a good clock."""
        super().play()
        self.has_bad_clock = any(self.off_s(master) > FAR_S for master in self.masters.values())
        self._watch(SETTLE_S, is_strict=False)
        self._watch(WATCH_S, is_strict=True)
        for master in self.masters.values():
            master.wall_offset_ms %= 1_000
        self.note("all clocks are set right")
        self._watch(SETTLE_S, is_strict=True)
        leader = self.leader()
        if leader is None:
            raise Violation("nobody leads")
        leader.wall_offset_ms += 100_000
        self.note(f"the wall clock of {leader.id}, which leads, steps")
        self._watch(SETTLE_S, is_strict=False)
        if self.leader() is leader or self.leader() is None:
            raise Violation(f"{leader.id} has not handed over")
        self._watch(WATCH_S, is_strict=True)

    def _watch(self, seconds: float, *, is_strict: bool) -> None:
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            self.run_until(self.now_s + 0.05)
            leader = self.leader()
            if is_strict and leader is not None and self.off_s(leader) > FAR_S:
                raise Violation(f"{leader.id} leads, and its clock is {self.off_s(leader):.1f} s off")


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow more time for an election, because a complete log takes priority over a good clock."""
    monkeypatch.setattr(raft_world, "LIVE_S_MAX", LIVE_S_MAX)


@cache
def has_bad_clock(seed: int) -> bool:
    """Run a seed and return whether it ends with a clock that is far off. Cached, because two tests share seeds."""
    world = run_seed(seed, plan_of(seed), world_type=ClockWorld)
    assert isinstance(world, ClockWorld)
    return world.has_bad_clock


@pytest.mark.campaign
def test_simulation_covers_the_intended_scenarios() -> None:
    """Most of the first seeds end their faults with a clock that is far off."""
    assert sum(map(has_bad_clock, range(15))) >= 10


@pytest.mark.parametrize("seed", of_the_suite(SEEDS))
def test_seed(seed: int) -> None:
    """After clock steps and other faults on three or five masters, a master with a good clock keeps the leadership."""
    has_bad_clock(seed)
