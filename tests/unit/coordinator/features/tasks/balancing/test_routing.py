"""Resource-aware balancers in the real dispatcher. Workers on one test machine would all report the same load."""

from __future__ import annotations

from typing import Any

import pytest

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
