"""A model cluster for planner tests, with hand-built states and moves that complete instantly."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import (
    HASH_SPACE,
    ClusterSettings,
    Move,
    MoveKind,
    MovePhase,
    Node,
    NodeState,
    Shard,
    WallMs,
)
from coordinator.common.model.cron import CronJob, CronJobSpec
from coordinator.common.model.node import machines_of
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State
from coordinator.core.placement import Plan, PlannedMove, Planner
from coordinator.features.cron.machine.tables import JOBS
from coordinator.features.cron.placement import place_jobs

NOW_MS = WallMs(1_700_000_000_000)


def worker(name: str, zone: str = "", weight: float = 1.0, state: NodeState = NodeState.ACTIVE) -> Node:
    """Build a worker that has been in `state` for a day."""
    since_ms = WallMs(NOW_MS - 86_400_000)
    drained = state is NodeState.DRAINING
    return Node(id=name, zone=zone, weight=weight, state=state, state_since_ms=since_ms, drain_requested=drained)


def cluster(workers: Iterable[Node], shards: int = 16, replicas: int = 2, paused: bool = False) -> State:
    """Build a state with these workers and unassigned shards of equal size."""
    ranges = [(number * HASH_SPACE // shards, (number + 1) * HASH_SPACE // shards) for number in range(shards)]
    return State(
        time_ms=NOW_MS,
        settings=ClusterSettings(replicas=replicas, rebalance_paused=paused),
        nodes=Map({node.id: node for node in workers}),
        shards=Map({number + 1: Shard(number + 1, lo, hi) for number, (lo, hi) in enumerate(ranges)}),
        next_shard_id=shards + 1,
    )


def named(count: int, zones: int = 0) -> list[Node]:
    """Build workers w1, w2, ..., spread round-robin over `zones` zones."""
    return [worker(f"w{number}", f"z{number % zones}" if zones else "") for number in range(1, count + 1)]


def assigned(state: State, planner: Planner) -> State:
    """Return the state after the initial assignment."""
    shards = dict(state.shards)
    for shard_id, names in planner.assign_initial(state):
        in_sync = tuple(sorted(names))
        shards[shard_id] = replace(shards[shard_id], epoch=1, primary=names[0], in_sync=in_sync, is_initialized=True)
    return replace(state, shards=Map(shards))


def with_shard(state: State, shard_id: int, *in_sync: str, absent: tuple[str, ...] = (), moved_ms: int = 0) -> State:
    """Return the state with one shard placed on the named workers, primary first."""
    shard = replace(
        state.shards[shard_id],
        epoch=5,
        is_initialized=True,
        primary=in_sync[0],
        in_sync=tuple(sorted(in_sync)),
        absent=absent,
        moved_ms=WallMs(moved_ms),
    )
    return replace(state, shards=state.shards.set(shard_id, shard))


def with_node(state: State, node: Node) -> State:
    """Return the state with one worker's record added or replaced."""
    return replace(state, nodes=state.nodes.set(node.id, node))


def with_jobs(state: State, *jobs: CronJob | str) -> State:
    """Return the state with these jobs added. A string creates a job with that ID."""
    made = [CronJob(CronJobSpec(job, "* * * * *")) if isinstance(job, str) else job for job in jobs]
    return JOBS.with_rows(state, JOBS.of(state).update({job.id: job for job in made}))


def with_job_decisions(state: State, planner: Planner) -> State:
    """Return the state after applying the planner's job assignments."""
    jobs = dict(JOBS.of(state))
    for job_id, owner, standbys in place_jobs(planner, state):
        jobs[job_id] = replace(jobs[job_id], owner=owner, standbys=standbys)
    return JOBS.with_rows(state, Map(jobs))


def lose(state: State, name: str, node: Node) -> State:
    """Return the state after losing a worker, as the state machine would. Its record becomes `node`."""
    shards = dict(state.shards)
    for shard in state.shards.values():
        others = tuple(other for other in shard.in_sync if other != name)
        if name in shard.in_sync and others:
            primary = others[0] if shard.primary == name else shard.primary
            absent = tuple(sorted({*shard.absent, name}))
            shards[shard.id] = replace(shard, epoch=shard.epoch + 1, primary=primary, in_sync=others, absent=absent)
    return replace(with_node(state, node), shards=Map(shards))


def running(state: State, move: PlannedMove) -> State:
    """Return the state after a planned move starts."""
    started = Move(state.next_move_id, move.shard_id, move.source, move.target, move.kind, MovePhase.COPYING)
    return replace(
        state,
        moves=state.moves.set(started.id, replace(started, started_ms=NOW_MS, phase_since_ms=NOW_MS)),
        move_of_shard=state.move_of_shard.set(move.shard_id, started.id),
        next_move_id=started.id + 1,
    )


def done(state: State, move: PlannedMove, now_ms: WallMs) -> State:
    """Return the state after a planned move completes, with the net effect of all its phases."""
    shard = state.shards[move.shard_id]
    assert shard.epoch == move.expected_epoch, f"{move} was decided on another epoch than {shard}"
    in_sync = set(shard.in_sync)
    if move.target:
        in_sync.add(move.target)
    if move.source and move.kind is not MoveKind.TRANSFER:
        in_sync.remove(move.source)
    whole = len(in_sync) >= state.settings.replicas
    changed = replace(
        shard,
        epoch=shard.epoch + 2,
        primary=move.target if move.source == shard.primary else shard.primary,
        in_sync=tuple(sorted(in_sync)),
        absent=() if whole else tuple(name for name in shard.absent if name != move.target),
        moved_ms=shard.moved_ms if move.kind is MoveKind.REPAIR else now_ms,
    )
    ended = Move(state.next_move_id, shard.id, move.source, move.target, move.kind, MovePhase.DONE)
    return replace(
        state,
        shards=state.shards.set(shard.id, changed),
        ended_moves=state.ended_moves.set(ended.id, replace(ended, started_ms=now_ms, phase_since_ms=now_ms)),
        next_move_id=ended.id + 1,
    )


def loads(state: State) -> Counter[str]:
    """Count the replicas per worker."""
    return Counter(name for shard in state.shards.values() for name in shard.in_sync)


def primaries(state: State) -> Counter[str]:
    """Count the primaries per worker."""
    return Counter(shard.primary for shard in state.shards.values())


def check_plan(state: State, plan: Plan, settings: PlacementSettings) -> None:
    """Assert the plan invariants: one move per shard, eligible targets, budgets respected, and no replica lost."""
    shard_ids = [move.shard_id for move in plan.moves]
    assert len(shard_ids) == len(set(shard_ids)), "two moves for one shard"
    assert not set(shard_ids) & set(state.move_of_shard), "a shard that moves already is moved again"
    within = [move for move in plan.moves if move.within_budget]
    repairs = [move for move in within if move.kind is MoveKind.REPAIR]
    running = Counter(move.kind is MoveKind.REPAIR for move in state.moves.values())
    assert len(repairs) + running[True] <= settings.moves_max
    assert len(within) == len(repairs) or len(within) + running.total() <= settings.moves_max
    _check_copies(repairs, settings)
    if len(within) > len(repairs):
        _check_copies([move for move in within if move.kind not in (MoveKind.TRANSFER, MoveKind.SURPLUS)], settings)
    for move in plan.moves:
        check_move(state, move)


def _check_copies(moves: list[PlannedMove], settings: PlacementSettings) -> None:
    assert max(Counter(move.target for move in moves).values(), default=0) <= settings.worker_moves_max
    assert max(Counter(move.source for move in moves if move.source).values(), default=0) <= settings.worker_moves_max


def check_move(state: State, move: PlannedMove) -> None:
    """Assert that the state machine would accept the move and that enough replicas remain."""
    shard = state.shards[move.shard_id]
    assert move.reason
    assert move.expected_epoch == shard.epoch
    assert bool(move.source) == (move.kind is not MoveKind.REPAIR)
    assert bool(move.target) == (move.kind is not MoveKind.SURPLUS)
    if move.source:
        assert move.source in shard.in_sync
    if move.kind is MoveKind.SURPLUS:
        assert move.source != shard.primary
        assert len(shard.in_sync) - 1 >= state.settings.replicas
        return
    assert state.nodes[move.target].may_receive, f"{move.target} may not receive"
    if move.kind is MoveKind.TRANSFER:
        assert move.source == shard.primary
        assert move.target in shard.in_sync
    else:
        assert move.target not in shard.replicas
        assert state.nodes[move.target].machine not in machines_of(state.nodes, set(shard.replicas) - {move.source})


def settle(
    state: State, planner: Planner, settings: PlacementSettings, rounds_max: int = 400
) -> tuple[State, list[PlannedMove]]:
    """Execute the startable moves in rounds half a cooldown apart, until none are planned or deferred."""
    now_ms = NOW_MS
    all_moves: list[PlannedMove] = []
    for _ in range(rounds_max):
        plan = planner.plan(state, now_ms)
        check_plan(state, plan, settings)
        if not plan.moves and plan.wake_ms is None:
            return state, all_moves
        if not plan.moves and plan.wake_ms is not None:
            assert plan.wake_ms > now_ms
            now_ms = plan.wake_ms
            continue
        started = startable(plan)
        assert started, f"nothing of {len(plan.moves)} moves may start although nothing runs"
        for move in started:
            state = done(state, move, now_ms)
        all_moves += started
        now_ms = WallMs(now_ms + round(settings.move_cooldown_s * 1_000) // 2)
    raise AssertionError(f"still {len(plan.moves)} moves after {rounds_max} rounds, the first is {plan.moves[0]}")


def startable(plan: Plan) -> tuple[PlannedMove, ...]:
    """Return the moves that can start now without exceeding the limits on concurrent moves."""
    return tuple(move for move in plan.moves if move.within_budget)
