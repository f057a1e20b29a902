"""The time from a load step until a new instance runs a task, on three real masters with default scaling settings."""

from __future__ import annotations

import tempfile
import time
from dataclasses import replace
from pathlib import Path

from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.app import EXAMPLE_APP
from coordinator.local.local_cluster import LocalCluster, wait_until

POOL = PoolScalingSettings("gpt")
TASKS = 20
"""Twice the slots of the only instance. They outlast the measurement."""
TIMEOUT_S = 120.0


def _configure(config: ClusterConfig) -> ClusterConfig:
    return replace(
        config,
        placement=replace(config.placement, shards=4, replicas=1),
        workers=tuple(replace(worker, app=EXAMPLE_APP, slots=TASKS // 2) for worker in config.workers),
        scaling=ScalingSettings((POOL,)),
    )


def measure_reaction_s() -> float:
    """Step an idle pool to twice its capacity."""
    with tempfile.TemporaryDirectory() as scratch, LocalCluster(Path(scratch), workers=1, change=_configure) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        wait_until(lambda: client.scaling.status().pools[0].decision.rule == "steady", TIMEOUT_S, "the pool is idle")
        time.sleep(POOL.window_s / 10)  # Fill the burst window with idle samples.
        started_s = time.monotonic()
        client.tasks.submit_many({"name": "think", "arguments": {"seconds": TIMEOUT_S}} for _ in range(TASKS))

        def is_serving() -> bool:
            return any(each.running and each.id != "w1" for pool in client.pools.list() for each in pool.instances)

        wait_until(is_serving, TIMEOUT_S, "a new instance runs a task")
        return time.monotonic() - started_s
