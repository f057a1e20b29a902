"""Plans from a recorded history, in which an idle worker is at 10 % and each running turn adds 2 %."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api.v1.metrics_pb2 import PlanCapacityResponse
from coordinator.api.v1.session_pb2 import OwnUse, Utilization
from coordinator.common.metrics.registry import CLUSTER, Subject
from coordinator.common.model import ClusterSettings
from coordinator.fleet.monitoring.frames import pack
from coordinator.fleet.monitoring.history import DAY_MS, History
from coordinator.fleet.monitoring.planning.answer import STREAMS_PER_WORKER, plan_capacity
from coordinator.fleet.monitoring.planning.layout import Layout
from coordinator.fleet.monitoring.planning.measuring import WorkerLoad, measure_groups
from coordinator.fleet.monitoring.planning.peak import STEP_MS, read_peak
from tools.dev.environment import ROOT

Samples = list[dict[str, float]]
LAYOUT = Layout(shard_pools=frozenset("ab"))


def minutes(count: int, *, users: int, instances: int = 1, **changes: float) -> Samples:
    """Return samples in which every second user has a turn running. A worker holds 60 such users at 70 %."""
    turns = users / 2
    values = {
        "active_users": users,
        "busy_slots": turns,
        "plan_cores": 2,
        "plan_workers": instances,
        "shard_workers": 1,
        "shard_copies": 1,
        "demand": turns,
        "plan_loop_percent": 10 + 2 * turns / instances,
        "plan_memory_percent": 20 if users else 5,
        "request_rate": turns / 15,
        "service_time": 15_000,
        "slot_utilization": turns / instances / 5,
        "total_instances": instances,
    }
    return [values | changes] * (6 * count)


def plan(
    directory: Path, samples: Samples, pools: str = "a", *, layout: Layout = LAYOUT, **of_cluster: float
) -> PlanCapacityResponse:
    now_ms = 100 * DAY_MS + 3 * STEP_MS
    with closing(History(directory / "history")) as history:
        for values in samples:
            now_ms += STEP_MS
            cluster = pack("cluster", now_ms, {"": values | {"plan_workers": 0} | of_cluster})
            history.append([cluster, pack("pool", now_ms, dict.fromkeys(pools, values))])
        return plan_capacity(590, None, read_peak(history, now_ms), layout)


IDLE = minutes(3, users=0)
PEAK = minutes(2, users=270, instances=5)
CATCHING_UP = minutes(
    1,
    users=270,
    instances=4,
    busy_slots=600,
    demand=900,
    service_time=70_000,
    loop_utilization=100,
    plan_loop_percent=100,
)
DAYS = {
    "a short peak": IDLE + PEAK,
    "users who count as active after they left": IDLE + PEAK + minutes(5, users=10, active_users=270),
    "a long quiet time": minutes(30, users=6) + PEAK + minutes(30, users=6),
    "a burst as a minute begins": IDLE + PEAK + PEAK[:2] + minutes(1, users=400, instances=5)[:1],
    "a light load": IDLE + minutes(2, users=12),
    "a slow start": minutes(1, users=0, plan_loop_percent=100) + IDLE + minutes(2, users=20),
    "a deployment": IDLE + PEAK + minutes(1, users=270, instances=5, plan_loop_percent=100),
    "overload": IDLE + minutes(2, users=270, busy_slots=45, loop_utilization=100, plan_loop_percent=100),
    "a backlog before the pool had grown": IDLE + CATCHING_UP + PEAK,
    "a provider that hung": IDLE + PEAK + minutes(5, users=40, busy_slots=500, slot_utilization=100),
}


@pytest.mark.parametrize("day", DAYS)
def test_the_same_cost_gives_the_same_answer(day: str, tmp_path: Path) -> None:
    response = plan(tmp_path, DAYS[day])
    assert response.answer.startswith("For 590 users at the peak, run 10 workers with 2 cores")
    assert "of the event loops" in response.basis
    assert ("The workers were full" in response.basis) == (day == "overload")


@pytest.mark.parametrize(("metric", "resource"), [("slot_utilization", "slots"), ("plan_memory_percent", "memory")])
def test_the_scarcest_resource_decides(metric: str, resource: str, tmp_path: Path) -> None:
    response = plan(tmp_path, IDLE + minutes(2, users=10, instances=1, **{metric: 70}))
    assert response.workers == 59
    assert resource in response.basis


def test_pools_that_share_their_workers_are_sized_together(tmp_path: Path) -> None:
    """Neither is charged with the whole load."""
    peak = minutes(2, users=270, instances=5, plan_workers=0)
    response = plan(tmp_path, IDLE + peak, "ab", plan_workers=5)
    assert response.workers == 10
    assert "Pools a, b together: 10 workers" in response.basis
    assert "alone" not in response.basis


def test_pools_with_their_own_workers_have_their_own_targets(tmp_path: Path) -> None:
    response = plan(tmp_path, IDLE + PEAK, "ab", layout=replace(LAYOUT, target_percents={"b": 40}))
    assert response.workers == 10 + 20


def test_each_workers_load_is_recorded_in_one_group() -> None:
    """The busy worker also serves pool b, whose own worker is idle."""
    busy = Utilization(loops_percent=90, own=OwnUse(loops_percent=50, worker_loop_percent=30))
    workers = [
        WorkerLoad(busy, cores=2, pools=["a", "b"], replicas=8),
        WorkerLoad(Utilization(loops_percent=3, own=OwnUse(loops_percent=3)), cores=1, pools=["b"], replicas=0),
    ]
    values = measure_groups(workers, shards=8)
    loops = {subject: each["plan_loop_percent"] for subject, each in values.items()}
    assert loops == {CLUSTER: 50, Subject("pool", "b"): 3}
    assert values[CLUSTER].items() >= {"plan_shard_percent": 30, "shard_copies": 1, "core_wait_percent": 20}.items()


def test_the_plan_is_for_the_utilization_that_the_autoscaler_keeps(tmp_path: Path) -> None:
    response = plan(tmp_path, IDLE + PEAK, layout=replace(LAYOUT, target_percents={"a": 40}))
    assert response.workers == 20
    assert "20 workers at 40% utilization" in response.basis


@pytest.mark.parametrize(("shard_pools", "total"), [("a", 10), ("", 16)])
def test_the_total_includes_the_workers_with_shards(shard_pools: str, total: int, tmp_path: Path) -> None:
    """They are added only if they do not run the app. The copies that were measured are not charged again."""
    peak = minutes(2, users=295, instances=5, plan_shard_percent=70)
    layout = Layout(ClusterSettings(replicas=3), shard_pools=frozenset(shard_pools))
    response = plan(tmp_path, IDLE + peak, layout=layout, shard_workers=3, shard_copies=3)
    assert f"Of these {total}, 6 must hold shards, and {total - 6} can be stateless" in response.answer


@pytest.mark.parametrize(("replicas", "expected"), [(1, 3), (2, 5), (3, 6)])
def test_three_times_the_load_needs_more_than_three_workers_with_copies(
    replicas: int, expected: int, tmp_path: Path
) -> None:
    """That holds for a plan that was measured on one worker, and for one from the benchmark."""
    layout = replace(LAYOUT, settings=ClusterSettings(replicas=replicas))
    peak = minutes(2, users=197, plan_loop_percent=50, plan_shard_percent=70)
    assert plan(tmp_path, IDLE + peak, layout=layout).workers == expected
    assert plan_capacity(3 * STREAMS_PER_WORKER, None, None, layout).workers == expected


def test_the_target_also_holds_for_shards_and_without_measurements(tmp_path: Path) -> None:
    layout = replace(LAYOUT, settings=ClusterSettings(replicas=1), target_percents={"a": 35})
    peak = minutes(2, users=295, instances=5, plan_shard_percent=70)
    assert plan(tmp_path, IDLE + peak, layout=layout).shard_workers == 4
    assert plan_capacity(STREAMS_PER_WORKER, None, None, layout).workers == 2


def test_a_start_just_before_the_peak_is_not_taken_for_idle_use(tmp_path: Path) -> None:
    starting = minutes(1, users=0, plan_loop_percent=30)[:2]
    assert plan(tmp_path, starting + minutes(2, users=30)).workers >= 10


def test_a_light_load_keeps_the_copies(tmp_path: Path) -> None:
    assert plan(tmp_path, IDLE + PEAK, shard_workers=3, shard_copies=3).shard_workers == 3


@pytest.mark.parametrize("wait_percent", [0, 25])
def test_neighbours_cause_a_warning_and_no_more_workers(wait_percent: int, tmp_path: Path) -> None:
    peak = minutes(2, users=270, instances=5, loop_utilization=64 + wait_percent, core_wait_percent=wait_percent)
    response = plan(tmp_path, IDLE + peak)
    assert response.workers == 10
    assert ("waited for a core" in response.basis) == bool(wait_percent)


@pytest.mark.parametrize(
    "samples", [[], IDLE, IDLE + minutes(9, users=2), IDLE + PEAK[:1], minutes(2, users=60, shard_copies=0)]
)
def test_too_little_load_is_not_extrapolated(samples: Samples, tmp_path: Path) -> None:
    response = plan(tmp_path, samples)
    assert not response.HasField("measured")
    assert "To measure it" in response.basis


def test_the_guide_has_the_same_figure() -> None:
    assert f"**about {STREAMS_PER_WORKER} replies" in (ROOT / "tools/docs/scale/autoscaling.md").read_text()
