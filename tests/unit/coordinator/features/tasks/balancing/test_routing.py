"""Resource-aware balancers in the real dispatcher. Workers on one test machine would all report the same load."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from coordinator.api.v1.dispatch_pb2 import InstanceStatus
from coordinator.features.tasks.balancing.algorithms import Candidate, RouteRequest, dynamic_weighted
from tests.support.drivers.owner import Fleet


@pytest.mark.parametrize(
    ("balancer", "load"),
    [
        ("resource_based", {"cpu_percent": 99}),
        ("resource_based", {"memory_percent": 99}),
        ("dynamic_weighted", {"cpu_percent": 99}),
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
        ({"cpu_percent": 50}, {}, 40, 100),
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
