"""Resource-aware balancers in the real dispatcher."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from coordinator.api.v1.dispatch_pb2 import InstanceStatus
from coordinator.api.v1.task_pb2 import GetPoolStatsResponse
from coordinator.fleet.tasks.balancing.algorithms import Candidate, RouteRequest, dynamic_weighted
from coordinator.fleet.tasks.cli.formatting import pool_text
from coordinator.fleet.tasks.summary import summarize_pools
from tests.support.drivers.owner import Fleet


@pytest.mark.parametrize(
    ("balancer", "load"),
    [
        ("resource_based", {"utilization_percent": 99}),
        ("dynamic_weighted", {"utilization_percent": 99}),
        ("dynamic_weighted", {"thinking_ms": 500_000}),
    ],
)
def test_reported_load_diverts_tasks(balancer: str, load: dict[str, Any]) -> None:
    fleet = Fleet(balancer=balancer)
    fleet.attach("loaded", 100, **load)
    fleet.attach("idle", 100)
    assert [fleet.holder(fleet.submit()) for _ in range(50)].count("loaded") < 13


@pytest.mark.parametrize(
    ("primary", "other", "picks_min", "picks_max"),
    [
        ({}, {}, 200, 200),
        ({"utilization_percent": 50}, {}, 25, 70),
        ({}, {"is_stateless": True}, 70, 130),
        ({"weight": 3}, {}, 120, 180),
    ],
)
def test_the_primary_is_preferred_only_among_equals(
    primary: dict[str, Any], other: dict[str, Any], picks_min: int, picks_max: int
) -> None:
    candidates = [Candidate("primary", InstanceStatus(**primary)), Candidate("other", InstanceStatus(**other))]
    rng = Random(0)
    picks = [dynamic_weighted(candidates, RouteRequest("ann", primary="primary"), rng).id for _ in range(200)]
    assert picks_min <= picks.count("primary") <= picks_max


def test_a_streamed_reply_is_judged_by_its_first_output() -> None:
    """One instance begins a long reply at once, and the other begins a short one late."""
    fleet = Fleet(balancer="least_response_time")
    fleet.attach("a", 10)
    fleet.attach("b", 10)
    holders = []
    for before_s, after_s in [(0.1, 8), (2, 0)]:
        holders.append(fleet.holder(fleet.submit()))
        fleet.wait(before_s)
        fleet.assigned[0].write(outputs=[{"kind": "output"}], is_lazy=True)
        fleet.wait(after_s)
        fleet.finish()
    assert fleet.holder(fleet.submit()) == holders[0] != holders[1]


def show(fleet: Fleet) -> str:
    (pool,) = summarize_pools(GetPoolStatsResponse(pools=[fleet.stats()]))
    return " ".join(pool_text(pool).split())


def test_a_pool_shows_utilization_weights_and_recent_traffic() -> None:
    """The traffic fades once the pool is idle."""
    fleet = Fleet(balancer="weighted_round_robin")
    fleet.attach("a", 30, utilization_percent=40)
    fleet.attach("b", 10)
    fleet.attach("c", 10, is_draining=True)
    for _ in range(8):
        fleet.submit()
        fleet.finish()
    assert "40% 75% 75% ready" in show(fleet)
    assert "0% 0% 0% draining" in show(fleet)
    fleet.wait(60)
    assert "40% 75% - ready" in show(fleet)


@pytest.mark.parametrize(
    ("priority", "algorithm", "weight"), [("P2", "dynamic_weighted", "100%"), ("P3", "round_robin", "-")]
)
def test_a_pool_names_the_algorithm_that_its_tasks_use(priority: str, algorithm: str, weight: str) -> None:
    """One that has no weights shows none."""
    fleet = Fleet()
    fleet.attach()
    fleet.submit(priority=priority)
    fleet.assigned[0].report(started_unix_ms=fleet.clock.wall_ms())
    assert f"{algorithm} ({priority})" in show(fleet)
    assert f"0% {weight} 100% ready" in show(fleet)
