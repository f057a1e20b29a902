"""The autoscaling demo: a wave of load on the example agent, and a running chart of the pool's size."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Iterator
from dataclasses import replace

from coordinator.api.conversion import to_proto
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.features.scaling.autoscaling.model import Decision
from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings

POOL = "gpt"
WORKERS = 2
PERIOD_S = 120.0
LOAD_MIN, LOAD_MAX = 6, 38
"""Concurrent tasks. At 70% of 10 slots each, the peak needs six instances."""
TASK_S = 2.0
SUBMIT_INTERVAL_S = 0.1
REPORT_INTERVAL_S = 2.0
SETTINGS = PoolScalingSettings(POOL, instances_max=8, window_s=5, scale_out_cooldown_s=5, scale_in_cooldown_s=10)


def configure(config: ClusterConfig) -> ClusterConfig:
    """Autoscale the example agent's pool with short cooldowns and frequent metrics, unless it is configured already."""
    if config.scaling.pool(POOL):
        return config
    config = replace(config, monitoring=replace(config.monitoring, interval_s=REPORT_INTERVAL_S))
    # The example's tasks cost almost nothing, so only small instances fill up.
    workers = tuple(replace(worker, slots=10) for worker in config.workers)
    config = replace(config, worker=replace(config.worker, slots=10), workers=workers)
    return replace(config, scaling=replace(config.scaling, pools=(*config.scaling.pools, SETTINGS)))


def run(client: ClusterClient, period_s: float = PERIOD_S) -> Iterator[str]:
    """Submit tasks for as long as the caller iterates, and yield lines of the chart."""
    yield f"The load on pool {POOL} rises and falls every {period_s:g} s. The demo uses shortened cooldowns."
    yield ""
    yield " TIME  LOAD  READY  SLOTS (# busy, . free)"
    started_s, shown_ms = time.monotonic(), time.time() * 1_000
    elapsed_s = report_s = due = 0.0
    while True:
        time.sleep(SUBMIT_INTERVAL_S)
        previous_s, elapsed_s = elapsed_s, time.monotonic() - started_s
        load = LOAD_MIN + (LOAD_MAX - LOAD_MIN) * math.sin(math.pi * elapsed_s / period_s) ** 2
        # The cap avoids a flood of tasks after an outage or a suspend.
        count, due = divmod(due + load / TASK_S * min(elapsed_s - previous_s, 1.0), 1)
        try:
            client.tasks.submit_many(
                {"name": "think", "arguments": {"seconds": TASK_S}, "user": f"user-{random.randrange(50)}"}
                for _ in range(int(count))
            )
            if elapsed_s < report_s:
                continue
            report_s = elapsed_s + REPORT_INTERVAL_S
            (status,) = client.scaling.status(POOL).pools
        except CoordinatorError as error:
            yield f"warning: {error}"
            continue
        if status.last_change.at_unix_ms > shown_ms:
            shown_ms = status.last_change.at_unix_ms
            yield f"{'':20}{Decision.from_proto(to_proto(status.last_change)).describe()}"
        inputs = {each.name: round(each.value) for each in status.decision.inputs}
        bar = ("#" * inputs.get("busy_slots", 0)).ljust(inputs.get("slots", 0), ".")
        counts = {"waiting": inputs.get("queue_depth"), "starting": status.starting, "draining": status.draining}
        notes = ", ".join(f"{number} {name}" for name, number in counts.items() if number)
        yield f"{elapsed_s:4.0f}s  {load:4.0f}  {status.ready:5}  {bar}  {notes}".rstrip()
