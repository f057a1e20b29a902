"""Resource-aware balancers in the real dispatcher. Workers on one test machine would all report the same load."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from coordinator.api.v1.dispatch_pb2 import InstanceStatus
from coordinator.features.tasks.balancing.algorithms import Candidate, Request, dynamic_weighted
from coordinator.features.tasks.settings import PoolSettings, TaskSettings
from tests.support.drivers.dispatcher import POOL, LocalPool, hello, submission


@pytest.mark.parametrize(
    ("balancer", "load"),
    [
        ("resource_based", {"cpu_percent": 99}),
        ("resource_based", {"memory_percent": 99}),
        ("dynamic_weighted", {"cpu_percent": 99}),
        ("dynamic_weighted", {"thinking_ms": 500_000}),
    ],
)
async def test_reported_load_diverts_tasks(balancer: Any, load: dict[str, Any]) -> None:
    async with LocalPool(TaskSettings(pools=(PoolSettings(POOL, balancer),))) as pool:
        dispatcher = await pool.dispatcher()
        dispatcher.attach(hello("loaded", 100, **load))
        dispatcher.attach(hello("idle", 100))
        ids = [(await pool.submit(submission())).id for _ in range(50)]
        instances = [(await pool.get(task_id)).attempts[0].instance_id for task_id in ids]
        assert instances.count("loaded") < 13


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
    picks = [dynamic_weighted(candidates, Request("ann", primary="primary"), rng).id for _ in range(200)]
    assert picks_min <= picks.count("primary") <= picks_max
