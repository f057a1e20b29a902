"""Make the time of monitoring pass faster for a drill, by one factor for every interval, window and duration.

Heartbeats, elections and process starts keep their speed, because a real machine cannot do them faster.
"""

from __future__ import annotations

import re
from dataclasses import replace

from coordinator.api.v1.alert_types_pb2 import AlertRule
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN


def site_module(factor: int) -> str:
    """Return a sitecustomize.py that speeds up the constants in every daemon and handler process."""
    return f"""
import os, sys
programs = [os.path.basename(each) for each in sys.orig_argv]
if "coordinator" in programs:
    from coordinator.fleet.monitoring.alerts import evaluation
    from coordinator.fleet.monitoring import hangs
    evaluation.NO_DATA_MS //= {factor}
    hangs.QUIET_S_MIN /= {factor}
elif any(each.startswith(("worker-agent", "worker_agent.")) for each in programs):
    from coordinator.common.metrics import samples
    from worker_agent.runtime.llm import health
    samples.EVENT_WINDOW_S /= {factor}
    health.UNANSWERED_S /= {factor}
"""


def fast_config(config: ClusterConfig, factor: int) -> ClusterConfig:
    alerts, bottlenecks = config.alerts, config.bottlenecks
    waits = {name: getattr(alerts, name) / factor for name in ("interval_s", "group_wait_s", "group_interval_s")}
    return replace(
        config,
        alerts=replace(alerts, **waits),
        bottlenecks=replace(
            bottlenecks,
            for_s=bottlenecks.for_s / factor,
            provider_outage=tuple(_fast_condition(each, factor) for each in bottlenecks.provider_outage),
        ),
        monitoring=replace(config.monitoring, interval_s=config.monitoring.interval_s / factor),
        tasks=replace(config.tasks, backoff_s=config.tasks.backoff_s / factor),
    )


def fast_rules(factor: int) -> list[AlertRule]:
    rules = [AlertRule.FromString(rule.SerializeToString()) for rule in BUILT_IN.values()]
    for rule in rules:
        rule.duration_s, rule.condition = round(rule.duration_s / factor), _fast_condition(rule.condition, factor)
    return rules


def _fast_condition(text: str, factor: int) -> str:
    # What is usual for a handler includes its imports, which are no faster.
    return re.sub(
        r"(?<!usual_quiet_time < )\b(\d+)([sm])\b", lambda found: f"{int(found[1]) / factor:g}{found[2]}", text
    )
