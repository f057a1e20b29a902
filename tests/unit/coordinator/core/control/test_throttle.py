"""Move throttling: a worker with writes takes part in one copy at a time, and rests after it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Monotonic, MoveKind
from coordinator.core.control.shards.balance import BalanceControl
from coordinator.core.control.shards.throttle import REST_S_MAX, WARNING_S, MoveThrottle
from coordinator.core.placement.plan import PlannedMove, within_budgets
from coordinator.core.placement.planner import Planner
from tests.support.drivers.control import operations
from tests.support.drivers.machine import MachineDriver
from tests.support.fakes.placement import assigned, cluster, named
from tests.unit.coordinator.core.control.test_balance import SETTINGS, Scene
from worker_agent.cluster.state.write_times import PERIOD_S, WriteTimes

WRITING = NodeMetrics(write_ms=3.0)


def move(shard_id: int, source: str, target: str, kind: MoveKind = MoveKind.BALANCE) -> PlannedMove:
    is_copied = kind is not MoveKind.TRANSFER
    return PlannedMove(shard_id, source, target, kind, "why", 1, sender=source if is_copied else "")


FROM_W1 = (move(1, "w1", "w2"), move(2, "w1", "w3"))


def throttle_with(w1: NodeMetrics) -> MoveThrottle:
    """Return a throttle that has these metrics of w1. The other workers have no writes."""
    throttle = MoveThrottle()
    throttle.take("w1", w1)
    return throttle


def started(throttle: MoveThrottle, now: float, moves: Sequence[PlannedMove]) -> list[int]:
    """Return the shards whose moves may start, in a round in which all earlier moves have ended."""
    may_start = round_of(throttle, now)
    return [one.shard_id for one in moves if may_start(one)]


def round_of(throttle: MoveThrottle, now: float) -> Callable[[PlannedMove], bool]:
    machine = MachineDriver()
    machine.bootstrap()
    for name in ("w1", "w2", "w3"):
        node = types_pb2.Node(id=name, incarnation="1", weight=1.0, grpc_address=f"{name}:1")
        machine.run(register_node=command_pb2.RegisterNode(node=node))
    throttle.begin_round(Monotonic(now), machine.state)
    return partial(throttle.may_start, Monotonic(now), machine.state)


def test_only_a_worker_with_writes_is_limited_to_one_copy() -> None:
    """That holds for sending and receiving, however fast the writes are. Repairs and transfers do not wait."""
    others = [move(3, "w2", "w1"), move(4, "w2", "w3"), move(5, "w2", "w3")]
    urgent = [move(6, "w1", "w2", MoveKind.REPAIR), move(7, "w1", "w2", MoveKind.TRANSFER)]
    assert started(throttle_with(WRITING), 100.0, [*FROM_W1, *others, *urgent]) == [1, 4, 5, 6, 7]


@pytest.mark.parametrize(("copy_s", "rest_s"), [(0.25, 0.5), (100.0, REST_S_MAX)])
def test_a_worker_rests_twice_as_long_as_its_copy_took(copy_s: float, rest_s: float) -> None:
    """The rest has a limit."""
    throttle = throttle_with(WRITING)
    assert started(throttle, 0.0, FROM_W1) == [1]
    assert started(throttle, copy_s, FROM_W1) == []
    assert throttle.retry_at == copy_s + rest_s
    assert started(throttle, copy_s + rest_s - 0.01, FROM_W1) == []
    assert started(throttle, copy_s + rest_s, FROM_W1) == [1]


@pytest.mark.parametrize(
    ("metrics", "kind"),
    [
        (WRITING, MoveKind.DRAIN),
        (NodeMetrics(write_ms=3.0, refuses_turns=True), MoveKind.BALANCE),
        (NodeMetrics(write_ms=3.0, rejected_per_s=5.0), MoveKind.BALANCE),
    ],
)
def test_drains_and_overloaded_workers_do_not_rest(metrics: NodeMetrics, kind: MoveKind) -> None:
    """They still copy one shard at a time."""
    throttle = throttle_with(metrics)
    moves = [move(1, "w1", "w2", kind), move(2, "w1", "w3", kind)]
    assert started(throttle, 100.0, moves) == [1]
    assert started(throttle, 100.25, moves) == [1]


def test_a_new_worker_does_not_rest_while_it_relieves_an_overloaded_one() -> None:
    """It has writes as soon as it has its first shard."""
    throttle = throttle_with(NodeMetrics(write_ms=3.0, refuses_turns=True))
    throttle.take("w2", WRITING)
    assert started(throttle, 100.0, [move(1, "w1", "w2")]) == [1]
    assert started(throttle, 100.25, [move(2, "w1", "w2")]) == [2]


def test_status_explains_why_moves_are_throttled() -> None:
    """`clusterctl status` names a worker with slow writes, and their latency, while it blocks moves."""
    throttle = throttle_with(NodeMetrics(write_ms=312.0))
    assert throttle.problems(Monotonic(100.0)) == ()
    assert started(throttle, 100.0, FROM_W1) == [1]
    [problem] = throttle.problems(Monotonic(101.0))
    assert problem.text.startswith("moves on w1 are throttled: writes take 312 ms")
    assert "more than 250 ms" in problem.text
    assert throttle.problems(Monotonic(100.0 + WARNING_S)) == ()
    started(throttle, 110.0, FROM_W1)
    throttle.take("w1", WRITING)
    assert throttle.problems(Monotonic(110.0)) == ()


def test_throttle_applies_to_the_sending_primary() -> None:
    """The primary sends the data whichever replica moves, so its shards move one at a time."""
    state = assigned(cluster(named(3), 64), Planner(SETTINGS))
    throttle = throttle_with(WRITING)
    now = Monotonic(100.0)
    led = [shard for shard in state.shards.values() if shard.primary == "w1"][:3]
    moves = [move(shard.id, next(name for name in shard.in_sync if name != "w1"), "w9") for shard in led]
    throttle.begin_round(now, state)
    assert [throttle.may_start(now, state, one) for one in moves] == [True, False, False]


def test_throttled_moves_use_no_budget() -> None:
    """Moves between other workers start although those of a busy one are first in the plan."""
    moves = [move(shard_id, "w1", "w2") for shard_id in (1, 2, 3)] + [move(4, "w2", "w3")]
    may_start = round_of(throttle_with(WRITING), 0.0)
    marked = within_budgets(moves, MachineDriver().state, PlacementSettings(moves_max=2), may_start)
    assert [one.shard_id for one in marked if one.within_budget] == [1, 4]


def test_throttled_moves_start_after_the_rest() -> None:
    """The balance controller rechecks on a timer, and fills a new worker move by move although writes are slow."""
    scene = Scene()
    throttle = MoveThrottle()
    scene.assign_all("w1", "w2")
    scene.balance = scene.controller = BalanceControl(
        scene.machine.state, SETTINGS, scene.tokens, scene.now, scene.planner, throttle=throttle
    )
    for name in ("w1", "w2", "w3"):
        throttle.take(name, NodeMetrics(write_ms=5_000.0))
    scene.settle(scene.come("w3"))
    copy_s = 0.125
    begun: list[float] = []
    for _ in range(60):
        actions = scene.advance(copy_s / 2)
        if operations(actions):
            assert operations(actions) == ["start_move"]
            begun.append(scene.now)
        scene.settle(actions)
        if begun and scene.now >= begun[-1] + copy_s:
            for move_id in list(scene.machine.state.moves):
                scene.end_move(move_id)
    assert len(begun) >= 4
    assert all(later - earlier >= 3 * copy_s for earlier, later in pairwise(begun))


def test_mean_latency_covers_only_recent_writes() -> None:
    """Old writes drop out of the mean, at once after an idle period; a hanging write counts with its growing age."""
    times = WriteTimes()
    assert times.mean_ms(5.0) == 0.0
    first, second, third = times.begin(4.9), times.begin(4.7), times.begin(5.5)
    times.end(5.0, first)
    times.end(5.0, second)
    assert round(times.mean_ms(5.0)) == 200
    times.end(5.0 + PERIOD_S, third)
    assert round(times.mean_ms(5.0 + PERIOD_S)) == 300
    assert round(times.mean_ms(5.0 + 2 * PERIOD_S)) == 500
    assert times.mean_ms(5.0 + 9 * PERIOD_S) == 0.0
    hanging = times.begin(20.0)
    assert round(times.mean_ms(25.0)) == 5_000
    times.end(25.0, hanging)
    assert times.mean_ms(30.0) == 0.0
