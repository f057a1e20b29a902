"""Exchanges of primaries, on the real state machine with modelled load."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.api.v1.session_pb2 import NodeMetrics, ShardStats, Utilization
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Monotonic, Move, NodeState, WallMs
from coordinator.core.control.interface import Applied, StatsReported
from coordinator.core.control.shards.busy import BusyShardControl
from coordinator.core.control.shards.stats import StatsTracker
from coordinator.core.placement import Planner
from coordinator.core.placement.exchange import (
    Exchange,
    choose_return,
    exchange_command,
    keeps_spread,
    move_primary,
    primaries_of,
)
from tests.support.drivers.control import ControlDriver
from tests.support.drivers.machine import MachineDriver
from tests.support.fakes.placement import NOW_MS, cluster, named, with_node, with_shard, worker

PLANNER = Planner(PlacementSettings(move_cooldown_s=0))
REPORT_S = 2


class Scene(ControlDriver):
    """A balanced cluster, in which the first shards of w1 have these rates. Ten operations a second cost one point."""

    def __init__(
        self, *rates: float, workers: int = 3, replicas: int = 2, shards: int = 0, moves_max: int = 16
    ) -> None:
        machine = MachineDriver()
        machine.bootstrap(shards=shards or 8 * workers, replicas=replicas)
        self.names = [node.id for node in named(workers)]
        for name in self.names:
            machine.add_worker(name)
        assign = command_pb2.AssignShards()
        for shard_id, holders in PLANNER.assign_initial(machine.state):
            assign.assignments.add(shard_id=shard_id, replicas=holders)
        machine.accept(assign_shards=assign)
        machine.form(*machine.state.shards)
        super().__init__(machine)
        self.rates = {shard.id: rate for shard, rate in zip(primaries_of(machine.state, "w1"), rates, strict=False)}
        self.other_percent: dict[str, float] = {}
        self.users: dict[str, float] = {}
        self.exchanged_ms: list[WallMs] = []
        self.moves_max = moves_max
        self.batches: list[list[Move]] = []
        self.operations_per_point = 10.0
        self.elect()

    def elect(self) -> None:
        """Start a new leader."""
        self.stats = StatsTracker()
        self.control = BusyShardControl(
            self.machine.state,
            self.tokens,
            moves_max=self.moves_max,
            stats=self.stats,
            metrics_of=lambda name: NodeMetrics(utilization=Utilization(worker_loop_percent=self.percent(name))),
            usable=lambda now: frozenset(self.names),
            is_damped=lambda now: False,
        )
        self.controller = self.control

    def spread(self, name: str, percent: float) -> None:
        """Make a worker this busy, with the same rate on each of its primaries."""
        shards = primaries_of(self.machine.state, name)
        self.rates |= {shard.id: (percent - 2) * self.operations_per_point / len(shards) for shard in shards}

    def percent(self, name: str) -> float:
        rate = sum(self.rates.get(shard.id, 0) for shard in primaries_of(self.machine.state, name))
        return min(100, self.other_percent.get(name, 2) + rate / self.operations_per_point)

    def wait(self, duration_s: int) -> int:
        """Let the workers report and hand off, and return the number of batches."""
        before = len(self.exchanged_ms)
        self.tell(Applied(self.machine.state, ()))
        for _ in range(duration_s // REPORT_S):
            self.now = Monotonic(self.now + REPORT_S)
            self.machine.time_ms = WallMs(self.machine.time_ms + REPORT_S * 1_000)
            for name in self.names:
                self._report(name)
            for move in self.machine.state.moves.values():
                epoch = self.machine.shard(move.shard_id).epoch
                self.run(cut_over=command_pb2.CutOver(move_id=move.id, expected_epoch=epoch))
        return len(self.exchanged_ms) - before

    def _report(self, name: str) -> None:
        stats = tuple(
            ShardStats(shard_id=shard.id, operations_per_s=self.rates.get(shard.id, 0), busiest_users=self.users)
            for shard in primaries_of(self.machine.state, name)
        )
        event = StatsReported(1, name, stats)
        self.stats.take(self.now, event)
        if self.settle(self.tell(event)):
            self.exchanged_ms.append(self.wall)
            self.batches.append(list(self.machine.state.moves.values()))


def test_a_busy_worker_is_relieved_and_the_planner_has_nothing_to_undo() -> None:
    """One exchange is enough, and the controller needs no timer."""
    scene = Scene(300, 300, 300)
    assert scene.wait(900) == 1
    assert scene.percent("w1") == 62
    assert not PLANNER.plan(scene.machine.state, scene.wall).moves
    assert not scene.control.problems()
    assert scene.next_wake is None


@pytest.mark.parametrize("shards", [16, 64, 256, pytest.param(1_024, marks=pytest.mark.full)])
@pytest.mark.parametrize(("workers", "replicas"), [(2, 2), (3, 3), (6, 4)])
def test_a_worker_is_relieved_however_small_its_shards_are(shards: int, workers: int, replicas: int) -> None:
    """Each batch is small and has one peer, no shard moves twice, and then all stays still."""
    scene = Scene(shards=shards, workers=workers, replicas=replicas)
    scene.spread("w1", 95)
    primaries = shards // workers
    scene.wait(120 + 3 * primaries)
    assert max(map(scene.percent, scene.names)) <= 70
    assert scene.wait(400) == 0
    for batch in scene.batches:
        assert len(batch) <= 16
        assert len({move.target for move in batch}) == 2
    given = [move.shard_id for batch in scene.batches for move in batch]
    assert len(given) == len(set(given))
    assert not PLANNER.plan(scene.machine.state, scene.wall).moves


@pytest.mark.parametrize("shards", [16, 64, 256, pytest.param(1_024, marks=pytest.mark.full)])
def test_noise_between_equally_busy_workers_moves_nothing(shards: int) -> None:
    """There are always busier and quieter shards to pair, but the workers would gain nothing."""
    rng = random.Random(1)
    scene = Scene(shards=shards, workers=2)
    scene.spread("w1", 81)
    scene.spread("w2", 79)
    mean_rates = scene.rates
    for _ in range(100):
        scene.rates = {shard_id: rate * rng.uniform(0.7, 1.3) for shard_id, rate in mean_rates.items()}
        assert scene.wait(4) == 0


def test_costly_operations_do_not_make_a_batch_overshoot() -> None:
    """The cautious estimate of the gain would hand over nearly all load, which would then come back."""
    scene = Scene(workers=2)
    scene.operations_per_point = 0.3
    scene.spread("w1", 95)
    assert scene.wait(900) == 1
    assert scene.percent("w1") == pytest.approx(scene.percent("w2"))


def test_several_busy_workers_do_not_overload_one_peer() -> None:
    """Each batch goes to a peer that still has room."""
    scene = Scene(shards=64, workers=4, replicas=3)
    scene.spread("w1", 95)
    scene.spread("w2", 95)
    scene.wait(300)
    assert max(map(scene.percent, scene.names)) <= 70
    assert scene.wait(400) == 0


def test_a_batch_is_not_filled_with_nearly_idle_shards() -> None:
    """Each handoff delays requests."""
    scene = Scene(300, 300, 300, *[1] * 5, workers=2)
    scene.wait(200)
    assert [len(batch) for batch in scene.batches] == [2]


def test_bursts_move_nothing() -> None:
    """Twenty seconds at full load are not enough, however often they recur."""
    scene = Scene(500, 500)
    burst = scene.rates
    for _ in range(5):
        scene.rates = {}
        assert scene.wait(40) == 0
        scene.rates = burst
        assert scene.wait(20) == 0


def test_new_leaders_keep_the_interval() -> None:
    """Exchanges are a minute apart although no leader lasts that long."""
    scene = Scene(*[130] * 8, moves_max=2)
    for _ in range(10):
        scene.wait(40)
        scene.elect()
    assert len(scene.exchanged_ms) == 3
    assert all(later - earlier >= 60_000 for earlier, later in pairwise(scene.exchanged_ms))


def test_a_single_busy_shard_or_user_is_named_and_stays() -> None:
    """Moving it would only move the problem. The warning ends with the load."""
    scene = Scene(900)
    (shard_id,) = scene.rates
    assert scene.wait(600) == 0
    assert f"`clusterctl shards split {shard_id}`" in scene.control.problems()[0]
    scene.users = {"ann": 810, "bob": 90}
    scene.wait(10)
    assert "w1 is 92 % busy, and user 'ann' causes 90 %" in scene.control.problems()[0]
    scene.rates = {}
    scene.wait(20)
    assert not scene.control.problems()


def test_a_dead_worker_is_not_called_busy() -> None:
    """The warning ends although no further report arrives."""
    scene = Scene(900, replicas=1)
    scene.wait(60)
    assert scene.control.problems()
    dead = replace(scene.machine.state.nodes["w1"], state=NodeState.DOWN)
    scene.tell(Applied(with_node(scene.machine.state, dead), ()))
    assert not scene.control.problems()


def test_shards_are_not_blamed_for_other_load() -> None:
    """A worker that is short of CPU and has little traffic keeps its shards, and no user is named."""
    scene = Scene(4, 2)
    scene.other_percent["w1"] = 90
    scene.users = {"ann": 4}
    assert scene.wait(200) == 0
    assert not scene.control.problems()


def test_without_replicas_the_operator_is_told_what_to_move() -> None:
    """The leader copies no data for traffic."""
    scene = Scene(300, 300, 300, replicas=1)
    assert scene.wait(200) == 0
    assert "`clusterctl shards move " in scene.control.problems()[0]


@pytest.mark.parametrize(
    "change", [{"drain_requested": True}, {"version": "next"}, {"suspect_since_ms": 1}, {"slow_reason": "disk"}]
)
def test_nothing_is_exchanged_during_a_drain_an_upgrade_or_a_failover(change: dict[str, Any]) -> None:
    """The exchange follows once that is over."""
    scene = Scene(300, 300, 300)
    settled = scene.machine.state
    scene.machine.state = with_node(settled, replace(settled.nodes["w3"], **change))
    assert scene.wait(200) == 0
    scene.machine.state = settled
    assert scene.wait(10) == 1


def test_nothing_is_exchanged_while_rebalancing_is_paused() -> None:
    """The status still shows the load."""
    scene = Scene(300, 300, 300)
    paused = types_pb2.Settings(replicas=2, rebalance_paused=True)
    scene.run(change_settings=command_pb2.ChangeSettings(settings=paused))
    assert scene.wait(200) == 0
    assert scene.control.problems()


def test_a_worker_that_was_drained_long_ago_prevents_nothing() -> None:
    """Nobody has to remove it first."""
    scene = Scene(300, 300, 300)
    drained = replace(worker("old", state=NodeState.DRAINING), state_since_ms=scene.wall)
    scene.machine.state = with_node(scene.machine.state, drained)
    assert scene.wait(200) == 1


@pytest.mark.parametrize("seed", [2, *(pytest.param(seed, marks=pytest.mark.full) for seed in (3, 4, 5))])
def test_skewed_and_noisy_load_settles(seed: int) -> None:
    """With ten workers at 60 % on average, the peak falls, and the exchanges die down."""
    rng = random.Random(seed)
    scene = Scene(workers=10)
    weights = {shard_id: rng.lognormvariate(0, 0.7) for shard_id in sorted(scene.machine.state.shards)}
    mean_rates = {shard_id: 5_800 * weight / sum(weights.values()) for shard_id, weight in weights.items()}
    scene.rates = mean_rates
    peak_before = max(map(scene.percent, scene.names))
    exchanges = []
    for _ in range(360):
        scene.rates = {shard_id: rate * rng.uniform(0.8, 1.2) for shard_id, rate in mean_rates.items()}
        exchanges.append(scene.wait(10))
    scene.rates = mean_rates
    assert max(map(scene.percent, scene.names)) < peak_before - 3
    assert sum(exchanges[180:]) <= 1


def test_both_moves_start_or_neither() -> None:
    """A stale second half leaves the first shard untouched."""
    machine = Scene(workers=2).machine
    busy = primaries_of(machine.state, "w1")[0]
    stale = replace(primaries_of(machine.state, "w2")[0], epoch=99)
    machine.refuse(start_moves=exchange_command([Exchange(busy, stale)], "test").start_moves)


def test_an_operators_second_move_does_not_undo_the_first() -> None:
    """The shard given in return is the quietest that has not just arrived."""
    scene = Scene(workers=2)
    state = scene.machine.state
    busy = primaries_of(state, "w1")[0]
    arrived, quiet, *_ = sorted(primaries_of(state, "w2"), key=lambda shard: shard.id)
    state = with_shard(state, arrived.id, "w2", "w1", moved_ms=scene.wall)
    assert choose_return(state, busy, "w2", rate_of=lambda shard: shard.id, now_ms=scene.wall) == quiet


def test_a_move_without_a_return_lasts_if_other_shards_can_even_the_counts() -> None:
    """Three workers can pass their primaries round, unless the circle is broken."""
    state = with_shard(cluster(named(3), shards=3), 1, "w1", "w2")
    state = with_shard(state, 2, "w2", "w3")
    state = with_shard(state, 3, "w3", "w1")
    move = move_primary(state.shards[1], "w2", "test")
    others = PLANNER.plan_compensation(state, move, NOW_MS) or []
    assert {each.shard_id: each.target for each in others} == {2: "w3", 3: "w1"}
    stuck = replace(state.shards[3], quarantine="crashes")
    assert PLANNER.plan_compensation(replace(state, shards=state.shards.set(3, stuck)), move, NOW_MS) is None


def test_a_move_must_keep_the_copies_in_separate_zones() -> None:
    """The primary may move within its zone, but not into that of the other copy."""
    state = with_shard(cluster(named(4, zones=2)), 1, "w1", "w2")
    assert keeps_spread(state, state.shards[1], "w3")
    assert not keeps_spread(state, state.shards[1], "w4")
