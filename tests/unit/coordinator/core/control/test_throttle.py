"""Move throttling: the number of moves per worker depends on its users' write latency."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Monotonic, MoveKind
from coordinator.core.control.shards.balance import BalanceControl
from coordinator.core.control.shards.throttle import (
    COOLDOWN_S,
    IDLE_RESET_S,
    LATENCY_MS_MAX,
    RECHECK_S,
    WARNING_S,
    WINDOW_INITIAL,
    AdmissionRound,
    MoveThrottle,
)
from coordinator.core.placement.plan import PlannedMove, within_budgets
from coordinator.core.placement.planner import Planner
from tests.support.drivers.control import operations
from tests.support.drivers.machine import MachineDriver
from tests.support.fakes.placement import assigned, cluster, named
from tests.unit.coordinator.core.control.test_balance import SETTINGS, Scene
from worker_agent.cluster.state.write_times import PERIOD_S, WriteTimes

SLOW_MS = LATENCY_MS_MAX + 1


def move(shard_id: int, source: str, target: str, kind: MoveKind = MoveKind.BALANCE) -> PlannedMove:
    is_copied = kind is not MoveKind.TRANSFER
    return PlannedMove(shard_id, source, target, kind, "why", 1, sender=source if is_copied else "")


def started(throttle: MoveThrottle, now: float, moves: Sequence[PlannedMove]) -> list[int]:
    """Return the shards whose moves may start."""
    turn = turn_of(throttle, now)
    return [one.shard_id for one in moves if turn.may_start(one)]


def turn_of(throttle: MoveThrottle, now: float) -> AdmissionRound:
    machine = MachineDriver()
    machine.bootstrap()
    for name in ("w1", "w2", "w3"):
        node = types_pb2.Node(id=name, incarnation="1", weight=1.0, grpc_address=f"{name}:1")
        machine.run(register_node=command_pb2.RegisterNode(node=node))
    return throttle.begin_round(Monotonic(now), machine.state)


def test_a_slow_worker_takes_part_in_one_move_at_a_time() -> None:
    """A slow worker gets one move per cooldown, even if it stays slow; repairs and transfers do not wait."""
    throttle = MoveThrottle(PlacementSettings())
    for name in ("w1", "w2", "w3"):
        throttle.take(Monotonic(100.0), name, SLOW_MS if name == "w1" else 0.0)
    moves = [move(1, "w1", "w2"), move(2, "w1", "w3"), move(3, "w2", "w3")]
    urgent = [move(4, "w1", "w2", MoveKind.REPAIR), move(5, "w1", "w2", MoveKind.TRANSFER)]
    assert started(throttle, 100.0, moves) == [1, 3]
    assert started(throttle, 100.0 + COOLDOWN_S - 0.1, moves) == [3]
    assert started(throttle, 100.0 + COOLDOWN_S, moves) == [1, 3]
    assert started(throttle, 100.0 + COOLDOWN_S, urgent) == [4, 5]


def test_status_explains_why_moves_are_throttled() -> None:
    """`clusterctl status` names the worker and its latency while that blocks moves."""
    throttle, moves = MoveThrottle(PlacementSettings()), [move(1, "w1", "w2"), move(2, "w1", "w3")]
    throttle.take(Monotonic(100.0), "w1", 312.0)
    assert throttle.problems(Monotonic(100.0)) == ()
    assert started(throttle, 100.0, moves) == [1]
    [problem] = throttle.problems(Monotonic(101.0))
    assert problem.startswith("moves on w1 are throttled: writes take 312 ms")
    assert "more than 250 ms" in problem
    assert throttle.problems(Monotonic(100.0 + WARNING_S)) == ()
    started(throttle, 110.0, moves)
    throttle.take(Monotonic(110.0), "w1", 20.0)
    assert throttle.problems(Monotonic(110.0)) == ()


def test_move_window_adapts_to_write_latency() -> None:
    """A worker with writes starts with a small window; fast writes double it and slow ones halve it, down to one."""
    throttle, now = MoveThrottle(PlacementSettings()), Monotonic(100.0)
    moves = [move(shard_id, "w1", f"w{shard_id}") for shard_id in range(2, 30)]
    counts = [len(started(throttle, now, moves))]
    for write_ms in (1.0, 1.0, 1.0, 1.0, SLOW_MS, SLOW_MS, SLOW_MS, SLOW_MS, 1.0, 1.0, 0.0):
        throttle.take(now, "w1", write_ms)
        counts.append(len(started(throttle, now, moves)))
        now = Monotonic(now + COOLDOWN_S * (write_ms > 1.0) + RECHECK_S)
    assert counts == [WINDOW_INITIAL, 4, 8, 8, 8, 4, 2, 1, 1, 1, 2, 8]
    throttle.take(Monotonic(now + IDLE_RESET_S), "w1", 1.0)
    assert len(started(throttle, now + IDLE_RESET_S, moves)) == WINDOW_INITIAL


def test_throttle_applies_to_the_sending_primary() -> None:
    """The primary sends the data whichever replica moves, so a slow primary's shards move one at a time."""
    planner = Planner(SETTINGS)
    state = assigned(cluster(named(3), 64), planner)
    throttle, now = MoveThrottle(PlacementSettings()), Monotonic(100.0)
    throttle.take(now, "w1", SLOW_MS)
    led = [shard for shard in state.shards.values() if shard.primary == "w1"][:3]
    moves = [move(shard.id, next(name for name in shard.in_sync if name != "w1"), "w9") for shard in led]
    turn = throttle.begin_round(now, state)
    assert [turn.may_start(one) for one in moves] == [True, False, False]


def test_throttled_moves_use_no_budget() -> None:
    """Moves between fast workers start although those of a slow one are first in the plan."""
    settings = PlacementSettings(moves_max=2)
    throttle = MoveThrottle(settings)
    throttle.take(Monotonic(0.0), "w1", SLOW_MS)
    moves = [move(shard_id, "w1", "w2") for shard_id in (1, 2, 3)] + [move(4, "w2", "w3")]
    marked = within_budgets(moves, MachineDriver().state, settings, turn_of(throttle, 0.0).may_start)
    assert [one.shard_id for one in marked if one.within_budget] == [1, 4]


def test_throttled_moves_start_when_the_window_allows() -> None:
    """The balance controller rechecks on a timer and fills a new worker one move at a time."""
    scene = Scene()
    throttle = MoveThrottle(SETTINGS)
    scene.assign_all("w1", "w2")
    scene.balance = scene.controller = BalanceControl(
        scene.machine.state, SETTINGS, scene.tokens, scene.now, scene.planner, throttle=throttle
    )
    for name in ("w1", "w2", "w3"):
        throttle.take(scene.now, name, SLOW_MS)
    scene.settle(scene.come("w3"))
    begun: list[float] = []
    for _ in range(round(12 / RECHECK_S)):
        actions = scene.advance(RECHECK_S)
        if operations(actions):
            assert operations(actions) == ["start_move"]
            begun.append(scene.now)
        scene.settle(actions)
        for move_id in list(scene.machine.state.moves):
            scene.end_move(move_id)
    assert len(begun) >= 4
    assert all(later - earlier >= COOLDOWN_S for earlier, later in pairwise(begun))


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
