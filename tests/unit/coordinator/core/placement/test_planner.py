"""The planner, one rule at a time."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import MoveKind, Node, NodeState, WallMs
from coordinator.common.model.cron import CronJob, CronJobSpec
from coordinator.core.machine.state import State
from coordinator.core.placement import Plan, Planner
from coordinator.core.placement.plan import Exclusions
from coordinator.core.placement.projection import ring_member
from coordinator.core.placement.ring import shard_position
from coordinator.features.cron import status as cron_status
from tests.support.fakes.placement import (
    NOW_MS,
    assigned,
    check_plan,
    cluster,
    loads,
    lose,
    named,
    primaries,
    running,
    settle,
    startable,
    with_job_decisions,
    with_jobs,
    with_node,
    with_shard,
    worker,
)

SETTINGS = PlacementSettings()
PLANNER = Planner(SETTINGS)


def plan_of(state: State, now_ms: int = NOW_MS, planner: Planner = PLANNER) -> Plan:
    """Return the plan, after checking its invariants."""
    plan = planner.plan(state, WallMs(now_ms))
    check_plan(state, plan, SETTINGS)
    return plan


def summary(plan: Plan) -> list[tuple[MoveKind, int, str, str]]:
    """Return the kind, shard, source and target of each move."""
    return [(move.kind, move.shard_id, move.source, move.target) for move in plan.moves]


def drained(node: Node) -> Node:
    """Return the worker in the draining state."""
    return replace(node, state=NodeState.DRAINING, drain_requested=True)


def one_shard(*in_sync: str, workers: list[Node], replicas: int = 2, absent: tuple[str, ...] = ()) -> State:
    """Return a cluster with a single shard."""
    return with_shard(cluster(workers, shards=1, replicas=replicas), 1, *in_sync, absent=absent)


# Repair


def test_the_last_copy_is_repaired_at_once() -> None:
    """With one copy left, the repair does not wait for the lost worker."""
    state = one_shard("w1", workers=named(3), absent=("w2",))
    state = with_node(state, replace(state.nodes["w2"], suspect_since_ms=WallMs(NOW_MS - 100)))
    assert summary(plan_of(state)) == [(MoveKind.REPAIR, 1, "", "w3")]


def test_lost_worker_keeps_its_shards_during_the_repair_delay() -> None:
    """With two of three copies left, the planner reports that it waits `repair_delay_s`, then copies elsewhere."""
    state = one_shard("w1", "w2", workers=named(4), replicas=3, absent=("w3",))
    gone = replace(state.nodes["w3"], state=NodeState.DOWN, state_since_ms=WallMs(NOW_MS - 1_000))
    plan = plan_of(with_node(state, gone))
    assert plan.moves == ()
    assert plan.messages == ("shard 1 needs 1 more copy: waiting for w3 to come back, for at most 30 s",)
    assert plan.wake_ms == NOW_MS + 29_000
    assert summary(plan_of(with_node(state, gone), NOW_MS + 29_000)) == [(MoveKind.REPAIR, 1, "", "w4")]


def test_returning_worker_regains_its_shards() -> None:
    """The absent worker is the target as soon as it may receive, whatever the ring prefers."""
    for name in ("w2", "w3", "w4"):
        state = one_shard("w1", workers=named(4), absent=(name,))
        assert summary(plan_of(state)) == [(MoveKind.REPAIR, 1, "", name)]


def test_repair_avoids_recently_unwritable_workers() -> None:
    """A recently unwritable worker is chosen only if no other can take the copy."""
    state, full = one_shard("w1", workers=named(3), absent=("w2",)), Exclusions(unwritable=frozenset({"w2"}))
    assert summary(PLANNER.plan(state, NOW_MS, full)) == [(MoveKind.REPAIR, 1, "", "w3")]
    state = one_shard("w1", workers=named(2), absent=("w2",))
    assert summary(PLANNER.plan(state, NOW_MS, full)) == [(MoveKind.REPAIR, 1, "", "w2")]


def test_repair_does_not_wait_for_a_draining_worker() -> None:
    """An absent worker that an operator is emptying is not waited for."""
    state = one_shard("w1", "w2", workers=named(4), replicas=3, absent=("w3",))
    state = with_node(state, drained(state.nodes["w3"]))
    assert summary(plan_of(state)) == [(MoveKind.REPAIR, 1, "", "w4")]


def test_a_refused_repair_names_every_worker_and_its_state() -> None:
    """If no worker can receive the copy, the refusal gives the reason for each."""
    workers = [worker("w1"), worker("w2", state=NodeState.DRAINING), worker("w3", state=NodeState.DOWN)]
    assert plan_of(one_shard("w1", workers=workers)).messages == (
        "shard 1 needs 1 more copy: no worker can receive it (w2 is draining, w3 is down)",
    )


def test_a_shard_whose_only_copy_is_away_waits() -> None:
    """A copy can only come from a primary that answers."""
    workers = [worker("w1", state=NodeState.DOWN), worker("w2"), worker("w3")]
    plan = plan_of(one_shard("w1", workers=workers))
    assert plan.moves == ()
    assert plan.messages == ("shard 1 needs 1 more copy: the only copy to read from is on w1, which is down",)


def test_repairs_begin_with_the_fewest_copies() -> None:
    """A shard down to its last copy comes before one that has two of three."""
    state = cluster(named(4), shards=2, replicas=3)
    state = with_shard(with_shard(state, 1, "w1", "w2"), 2, "w3")
    assert [move.shard_id for move in plan_of(state).moves if move.kind is MoveKind.REPAIR] == [2, 1]


def test_a_short_absence_moves_nothing_else() -> None:
    """While a worker is suspect, the workers that took over its primaries are not rebalanced by copying."""
    state = assigned(cluster(named(4), 64, replicas=3), PLANNER)
    state = lose(state, "w2", replace(state.nodes["w2"], suspect_since_ms=WallMs(NOW_MS - 2_000)))
    assert {move.kind for move in plan_of(state).moves} <= {MoveKind.TRANSFER}


# Drain


def test_a_drained_worker_ends_empty() -> None:
    """All copies leave, primaries too, and no shard ever has fewer than two."""
    state = assigned(cluster(named(4), 64), PLANNER)
    held = loads(state)["w2"]
    state = with_node(state, drained(state.nodes["w2"]))
    assert Counter(move.kind for move in plan_of(state).moves)[MoveKind.DRAIN] == held
    after, _ = settle(state, PLANNER, SETTINGS)
    assert loads(after)["w2"] == 0
    assert all(len(shard.in_sync) == 2 for shard in after.shards.values())


def test_a_drain_without_a_target_is_refused() -> None:
    """Two copies on two workers: draining one would leave one copy, so nothing is planned and the check says why."""
    state = assigned(cluster(named(2), 4), PLANNER)
    safe, problems, moves = PLANNER.drain_check(state, "w2", NOW_MS)
    assert (safe, moves) == (False, ())
    assert len(problems) == 1
    assert problems[0].startswith("shards 1, 2, 3 and 4 cannot leave w2: no worker can receive it"), problems
    assert plan_of(with_node(state, drained(state.nodes["w2"]))).moves == ()


def test_the_drain_check_lists_the_moves_that_would_empty_the_worker() -> None:
    """A safe drain has no problems and as many moves as the worker has copies; the state is not touched."""
    state = assigned(cluster(named(4), 32), PLANNER)
    check = PLANNER.drain_check(state, "w1", NOW_MS)
    assert check.safe
    assert len(check.moves) == loads(state)["w1"]
    assert {move.source for move in check.moves} == {"w1"}
    assert PLANNER.drain_check(state, "w9", NOW_MS).problems == ("there is no worker w9",)


def test_drain_check_considers_cron_jobs() -> None:
    """The last worker cannot go while it owns jobs."""
    state = with_job_decisions(with_jobs(assigned(cluster(named(1), 4, replicas=1), PLANNER), "job"), PLANNER)
    problems = cron_status.drain_problems(state, "w1")
    assert any("cron jobs" in problem for problem in problems)


def test_the_status_names_the_job_that_blocks_a_drain() -> None:
    """The other worker with the job's label has gone down since the drain began."""
    labels = (("gpu", "yes"),)
    nodes = [
        replace(worker("w1", state=NodeState.DRAINING), labels=labels),
        replace(worker("w2", state=NodeState.DOWN), labels=labels),
        worker("w3"),
    ]
    job = CronJob(CronJobSpec("train", "* * * * *", required_labels=labels), owner="w1")
    state = with_job_decisions(with_jobs(cluster(nodes), job), PLANNER)
    (warning,) = cron_status.problems(state, NOW_MS)
    assert warning.text.startswith("the drain of w1 cannot end: no other worker can own these cron jobs of w1: train;")
    assert not cron_status.problems(with_node(state, replace(worker("w2"), labels=labels)), NOW_MS)


def test_pause_allows_only_repairs_and_drains() -> None:
    """While rebalancing is paused only repairs and drains are planned."""
    state = assigned(cluster(named(3), 32), PLANNER)
    state = with_node(state, worker("w4"))
    assert plan_of(state).moves
    paused = replace(state, settings=replace(state.settings, rebalance_paused=True))
    assert plan_of(paused).moves == ()
    paused = with_node(paused, drained(paused.nodes["w1"]))
    assert {move.kind for move in plan_of(paused).moves} == {MoveKind.DRAIN}
    lost = with_shard(paused, 1, "w2")
    assert {move.kind for move in plan_of(lost).moves} == {MoveKind.DRAIN, MoveKind.REPAIR}


# Zones


def test_copies_in_one_zone_are_spread() -> None:
    """The copy that is not primary moves to the zone that is free."""
    workers = [worker("w1", "a"), worker("w2", "a"), worker("w3", "b")]
    assert summary(plan_of(one_shard("w1", "w2", workers=workers))) == [(MoveKind.ZONE, 1, "w2", "w3")]


def test_first_copies_are_in_distinct_zones() -> None:
    """With three zones of equal size no shard has two copies in one."""
    state = assigned(cluster(named(9, zones=3), 128), PLANNER)
    for shard in state.shards.values():
        assert len({state.nodes[name].zone for name in shard.in_sync}) == 2
    assert plan_of(state).moves == ()


def test_a_small_zone_is_not_overrun() -> None:
    """A zone with one worker against nine takes only twice its plain share, and the plan explains the rest."""
    state = assigned(cluster([worker("w0", "a"), *(worker(f"w{n}", "b") for n in range(1, 10))], 90), PLANNER)
    assert loads(state)["w0"] <= 40
    plan = plan_of(state)
    assert not [
        move for move in plan.moves if move.kind is MoveKind.ZONE and move.target == "w0" and loads(state)["w0"] >= 40
    ]
    settled, _ = settle(state, PLANNER, SETTINGS)
    assert any("have two copies in zone b" in text for text in plan_of(settled).messages)


# Balance


def test_new_worker_is_filled_to_its_fair_share() -> None:
    """A fourth worker gets its quarter, by exactly that many moves, also over many rounds of the budgets."""
    state = assigned(cluster(named(3), 256), PLANNER)
    plan = plan_of(with_node(state, worker("w4")))
    assert Counter(move.kind for move in plan.moves)[MoveKind.BALANCE] == 128
    assert plan.key_share_moved == pytest.approx(0.5)
    assert plan.peak_to_average_before > 1.3 > 1.1 >= plan.peak_to_average_after
    after, moves = settle(with_node(state, worker("w4")), PLANNER, SETTINGS)
    assert loads(after)["w4"] == 128
    assert sum(move.kind is MoveKind.BALANCE for move in moves) == 128


def test_new_worker_gets_the_shards_the_ring_prefers() -> None:
    """Most of a newcomer's shards are ones that the ring would have given to it among their first two."""
    state = with_node(assigned(cluster(named(3), 256), PLANNER), worker("w4"))
    ring = PLANNER.get_ring(tuple(sorted(map(ring_member, state.nodes.values()))))
    moved = [state.shards[move.shard_id] for move in plan_of(state).moves if move.kind is MoveKind.BALANCE]
    distances = [{name: ring.distance(shard_position(shard.lo), name) for name in state.nodes} for shard in moved]
    hits = sum(each["w4"] in sorted(each.values())[:2] for each in distances)
    assert hits > 0.75 * len(moved)


def test_lowered_weight_sheds_only_load_above_the_bound() -> None:
    """A worker whose weight was lowered gives up only what is above its bound."""
    state = assigned(cluster(named(4), 128), PLANNER)
    state = with_node(state, replace(state.nodes["w1"], weight=0.5))
    after, _ = settle(state, PLANNER, SETTINGS)
    fair = 256 * 0.5 / 3.5
    assert 0.9 * fair <= loads(after)["w1"] <= 1.1 * fair


def test_small_differences_move_nothing() -> None:
    """Within the band around the fair share nothing moves; a step outside is repaired up to the fair share."""
    state = cluster(named(2), shards=20, replicas=1)
    for shard_id in range(1, 21):
        state = with_shard(state, shard_id, "w1" if shard_id <= 11 else "w2")
    assert plan_of(state).moves == ()
    state = with_shard(state, 12, "w1")
    assert [(move.source, move.target) for move in plan_of(state).moves] == [("w1", "w2")] * 2


def test_a_shard_that_moved_lately_stays() -> None:
    """Balance and transfer leave a shard alone for the move cooldown; repair and drain do not."""
    state = assigned(cluster(named(3), 8), PLANNER)
    for shard_id, shard in sorted(state.shards.items()):
        others = [name for name in shard.in_sync if name != shard.primary]
        state = with_shard(state, shard_id, shard.primary, *others, moved_ms=NOW_MS - 10_000)
    state = with_node(state, worker("w4"))
    plan = plan_of(state)
    assert plan.moves == ()
    waiting = "4 workers (w1, w2, w3, w4) are outside their load bounds: 8 shards moved less than 60 s ago"
    assert plan.messages == plan.deferred == (waiting,)
    assert plan.wake_ms == NOW_MS + 50_000
    assert plan_of(state, NOW_MS + 50_000).moves
    assert plan_of(with_node(state, drained(state.nodes["w1"]))).moves


def test_running_moves_count() -> None:
    """While the plan's first moves run, the next plan adds only what is left, and leaves their shards alone."""
    state = with_node(assigned(cluster(named(3), 64), PLANNER), worker("w4"))
    plan = plan_of(state)
    for move in startable(plan):
        state = running(state, move)
    rest = plan_of(state)
    assert len(rest.moves) + len(state.moves) == len(plan.moves)
    assert not {move.shard_id for move in rest.moves} & set(state.move_of_shard)
    assert not startable(rest)


# Transfer and surplus


def test_roles_are_evened_out_without_copying() -> None:
    """Four shards on the same two workers with one primary: two roles are handed over, nothing is copied."""
    state = cluster(named(2), shards=4)
    for shard_id in range(1, 5):
        state = with_shard(state, shard_id, "w1", "w2")
    plan = plan_of(state)
    assert [(move.kind, move.source, move.target) for move in plan.moves] == [(MoveKind.TRANSFER, "w1", "w2")] * 2
    assert plan.key_share_moved == 0
    after, _ = settle(state, PLANNER, SETTINGS)
    assert primaries(after) == {"w1": 2, "w2": 2}


def test_primaries_are_balanced_through_intermediate_workers() -> None:
    """w1 shares no shard with w3, so w2 takes a primary from w1 and gives one to w3."""
    state = cluster(named(3), shards=3)
    state = with_shard(state, 1, "w1", "w2")
    state = with_shard(state, 2, "w1", "w2")
    state = with_shard(state, 3, "w2", "w3")
    found = [(move.source, move.target) for move in plan_of(state).moves if move.kind is MoveKind.TRANSFER]
    assert sorted(found) == [("w1", "w2"), ("w2", "w3")]


def test_surplus_secondaries_are_removed_but_never_the_primary() -> None:
    """After the wanted number was lowered each shard drops one copy; primaries stay, two remain."""
    state = assigned(cluster(named(4), 32, replicas=3), PLANNER)
    state = replace(state, settings=replace(state.settings, replicas=2))
    plan = plan_of(state)
    assert Counter(move.kind for move in plan.moves)[MoveKind.SURPLUS] == 32
    after, _ = settle(state, PLANNER, SETTINGS)
    assert {len(shard.in_sync) for shard in after.shards.values()} == {2}


def test_a_surplus_copy_on_a_draining_worker_goes_first() -> None:
    """Three copies, two wanted, one on a worker that drains: that one is dropped, and nothing is copied."""
    workers = [worker("w1"), worker("w2"), worker("w3", state=NodeState.DRAINING), worker("w4")]
    assert summary(plan_of(one_shard("w1", "w2", "w3", workers=workers))) == [(MoveKind.SURPLUS, 1, "w3", "")]
    as_primary = one_shard("w3", "w1", "w2", workers=workers)
    assert [move.kind for move in plan_of(as_primary).moves] == [MoveKind.TRANSFER]
    after, _ = settle(as_primary, PLANNER, SETTINGS)
    assert after.shards[1].in_sync == ("w1", "w2")


# Budgets


def test_budgets_limit_which_moves_may_start() -> None:
    """All moves are listed in start order; the cluster and worker budgets limit how many may start."""
    state = with_node(assigned(cluster(named(8), 256), PLANNER), worker("w9"))
    plan = plan_of(state)
    assert len(startable(plan)) == SETTINGS.worker_moves_max < len(plan.moves)
    planner = Planner(replace(SETTINGS, worker_moves_max=100, moves_max=7))
    assert len(startable(planner.plan(state, NOW_MS))) == 7


def test_moving_fraction_of_the_key_space_is_bounded() -> None:
    """Balance may not have more than a quarter of the key space moving, but one move always may."""
    settings = replace(SETTINGS, moves_max=100, worker_moves_max=100)
    state = with_node(assigned(cluster(named(2), 16), PLANNER), worker("w3"))
    assert sum(move.key_share for move in startable(Planner(settings).plan(state, NOW_MS))) == pytest.approx(0.25)
    state = with_node(assigned(cluster(named(2), 2, replicas=1), PLANNER), replace(worker("w3"), weight=4.0))
    assert len(startable(Planner(settings).plan(state, NOW_MS))) == 1


def test_urgent_moves_come_first() -> None:
    """The order of a plan is the order of urgency."""
    state = with_node(assigned(cluster(named(4), 64), PLANNER), worker("w5"))
    state = with_shard(with_node(state, drained(state.nodes["w1"])), 7, "w2")
    kinds = [move.kind.value for move in plan_of(state).moves]
    assert kinds == sorted(kinds)
    assert plan_of(state).moves[0].kind is MoveKind.REPAIR


def test_repairs_do_not_wait_for_long_copies() -> None:
    """A repair starts even when balance moves have used up the budget."""
    settings = replace(SETTINGS, moves_max=2)
    state = with_node(assigned(cluster(named(4), 64), PLANNER), worker("w5"))
    for move in startable(Planner(settings).plan(state, NOW_MS)):
        state = running(state, move)
    assert not startable(Planner(settings).plan(state, NOW_MS))
    whole = next(shard_id for shard_id in state.shards if shard_id not in state.move_of_shard)
    state = with_shard(state, whole, state.shards[whole].primary)
    assert [(move.shard_id, move.kind) for move in startable(Planner(settings).plan(state, NOW_MS))] == [
        (whole, MoveKind.REPAIR)
    ]
