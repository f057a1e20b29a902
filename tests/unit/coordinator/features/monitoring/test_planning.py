"""Plans from a recorded history, in which an idle worker is at 10 % and each running turn adds 2 %."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from coordinator.api.v1.metrics_pb2 import PlanCapacityResponse
from coordinator.features.monitoring.frames import pack
from coordinator.features.monitoring.history import DAY_MS, History
from coordinator.features.monitoring.planning.answer import STREAMS_PER_WORKER, plan_capacity
from coordinator.features.monitoring.planning.peak import STEP_MS, read_peak
from tools.dev.environment import ROOT

Samples = list[dict[str, float]]


def minutes(count: int, *, users: int, instances: int = 1, **changes: float) -> Samples:
    """Return samples in which every second user has a turn running. A worker holds 60 such users at 70 %."""
    turns = users / 2
    values = {
        "active_users": users,
        "busy_slots": turns,
        "cpu_cores": 2,
        "demand": turns,
        "loop_utilization": 10 + 2 * turns / instances,
        "memory_utilization": 20 if users else 5,
        "request_rate": turns / 15,
        "service_time": 15_000,
        "slot_utilization": turns / instances / 5,
        "total_instances": instances,
    }
    return [values | changes] * (6 * count)


def plan(
    directory: Path, samples: Samples, pools: str = "a", *, target_percent: float = 70, **of_cluster: float
) -> PlanCapacityResponse:
    now_ms = 100 * DAY_MS + 3 * STEP_MS
    with closing(History(directory / "history")) as history:
        for values in samples:
            now_ms += STEP_MS
            cluster = pack("cluster", now_ms, {"": values | of_cluster})
            history.append([cluster, pack("pool", now_ms, dict.fromkeys(pools, values))])
        return plan_capacity(590, None, read_peak(history, now_ms), target_percents={"a": target_percent})


IDLE = minutes(3, users=0)
PEAK = minutes(2, users=270, instances=5)
DAYS = {
    "a short peak": IDLE + PEAK,
    "users who count as active after they left": IDLE + PEAK + minutes(5, users=10, active_users=270),
    "a long quiet time": minutes(30, users=6) + PEAK + minutes(30, users=6),
    "a burst as a minute begins": IDLE + PEAK + PEAK[:2] + minutes(1, users=400, instances=5)[:1],
    "a light load": IDLE + minutes(2, users=12),
    "a slow start": minutes(1, users=0, loop_utilization=100) + IDLE + minutes(2, users=20),
    "a deployment": IDLE + PEAK + minutes(1, users=270, instances=5, loop_utilization=100),
    "overload": IDLE + minutes(2, users=270, busy_slots=45, loop_utilization=100, slot_utilization=9),
    "a provider that hung": IDLE + PEAK + minutes(5, users=40, busy_slots=500, slot_utilization=100),
}


@pytest.mark.parametrize("day", DAYS)
def test_the_same_cost_gives_the_same_answer(day: str, tmp_path: Path) -> None:
    response = plan(tmp_path, DAYS[day])
    assert response.answer.startswith("For 590 users at the peak, run 10 workers with 2 cores")
    assert "event loops, so a worker holds 30 turns at 70% utilization" in response.basis
    assert ("The workers were full" in response.basis) == (day == "overload")


@pytest.mark.parametrize(("metric", "resource"), [("slot_utilization", "slots"), ("memory_utilization", "memory")])
def test_the_scarcest_resource_decides(metric: str, resource: str, tmp_path: Path) -> None:
    response = plan(tmp_path, IDLE + minutes(2, users=10, instances=1, **{metric: 70}))
    assert response.workers == 59
    assert resource in response.basis


@pytest.mark.parametrize(("instances", "expected"), [(5, 10), (10, 20)], ids=["shared", "separate"])
def test_an_instance_that_serves_two_pools_counts_once(instances: int, expected: int, tmp_path: Path) -> None:
    assert plan(tmp_path, IDLE + PEAK, "ab", total_instances=instances).workers == expected


def test_the_plan_is_for_the_utilization_that_the_autoscaler_keeps(tmp_path: Path) -> None:
    response = plan(tmp_path, IDLE + PEAK, target_percent=40)
    assert response.workers == 20
    assert "holds 15 turns at 40% utilization" in response.basis


def test_busy_shard_workers_are_named(tmp_path: Path) -> None:
    peak = minutes(2, users=295, instances=5, shard_loop_utilization=70)
    assert "need 3 more workers with shards" in plan(tmp_path, IDLE + peak, shard_workers=3).basis


@pytest.mark.parametrize("samples", [[], IDLE, IDLE + minutes(9, users=2), IDLE + PEAK[:1]])
def test_too_little_load_is_not_extrapolated(samples: Samples, tmp_path: Path) -> None:
    response = plan(tmp_path, samples)
    assert not response.HasField("measured")
    assert "To measure it" in response.basis


def test_the_guide_has_the_same_figure() -> None:
    assert f"**about {STREAMS_PER_WORKER} replies" in (ROOT / "tools/docs/concepts/scaling.md").read_text()
