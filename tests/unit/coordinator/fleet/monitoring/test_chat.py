"""Healthy streaming chat matches no alert and no bottleneck, and each kind of trouble matches its own."""

from __future__ import annotations

import pytest

from coordinator.common.config.sections.bottlenecks import SIGNATURES, BottleneckSettings
from coordinator.common.metrics.expression import parse
from coordinator.common.metrics.registry import METRICS
from coordinator.fleet.monitoring import capacity
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN

IDLE = dict.fromkeys(METRICS, 0.0) | {
    "certificate_days_left": 300,
    "cpu_cores": 16,
    "desired_instances": 1,
    "healthy_instances": 1,
    "slots": 500,
}
BUSY = IDLE | {
    "busy_slots": 350,
    "context_switches": 80_000,
    "cpu_percent": 9,
    "gc_frequency": 30,
    "gpt_latency": 400,
    "gpt_replies_per_min": 600,
    "gpt_response_time": 35_000,
    "gpt_tokens_per_min": 900_000,
    "loop_utilization": 75,
    "request_rate": 10,
    "response_time": 35_000,
    "task_latency": 500,
}
HEALTHY = {
    "hundreds of long replies": BUSY,
    "one call that is not streamed": IDLE | {"gpt_latency": 1_900, "gpt_tokens_per_min": 40},
    "one long reply": IDLE | {"gpt_response_time": 8_000, "gpt_latency": 300, "gpt_tokens_per_min": 200},
    "silent reasoning": BUSY | {"gpt_calls_waiting": 200, "gpt_calls_unanswered": 40, "gpt_thinking_time": 30_000},
    "an occasional 429": BUSY | {"gpt_throttled_per_min": 5},
    "swap that was filled long ago": BUSY | {"swap_usage": 70, "host_memory_percent": 40},
    "a scale-out": BUSY | {"desired_instances": 4, "pending_instances": 3, "queue_depth_gpt": 30, "refusal_rate": 2},
}


def matching(values: dict[str, float]) -> set[str]:
    found = {name for name, rule in BUILT_IN.items() if parse(rule.condition).evaluate(values)}
    for signature in SIGNATURES:
        results = [parse(each).evaluate(values) for each in BottleneckSettings().indicators(signature)]
        if results.count(True) >= signature.indicators_min:
            found.add(signature.name)
    return found


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_chat_raises_nothing(name: str) -> None:
    assert not matching(HEALTHY[name])
    assert capacity.assess(HEALTHY[name]).level == "ok"


def test_one_slow_call_is_no_throttling() -> None:
    values = IDLE | {"gpt_latency": 8_000, "gpt_response_time": 8_000, "gpt_calls_waiting": 1}
    assert "gpt_throttling" not in matching(values)


@pytest.mark.parametrize(
    ("trouble", "expected"),
    [
        ({"gpt_latency": 30_000, "gpt_calls_waiting": 60}, {"gpt_throttling", "gpt_52_latency_high"}),
        ({"gpt_throttled_per_min": 100}, {"gpt_throttling"}),
        ({"refusal_rate": 2}, {"tasks_refused"}),
        ({"refusal_rate": 8, "pending_instances": 1}, {"tasks_refused"}),
        ({"loop_utilization": 99, "context_switches": 900}, {"cpu_saturation", "high_loop_usage"}),
        ({"memory_percent": 96, "gc_frequency": 0}, {"memory_pressure", "high_memory_usage", "critical_memory_usage"}),
    ],
    ids=[
        "slow provider",
        "rate limit",
        "overload",
        "overload while an instance starts",
        "one core of sixteen",
        "full container",
    ],
)
def test_trouble_is_named(trouble: dict[str, float], expected: set[str]) -> None:
    assert matching(BUSY | trouble) == expected
