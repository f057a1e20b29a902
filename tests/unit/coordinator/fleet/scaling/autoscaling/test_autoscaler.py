"""The autoscaler's decisions at its default settings."""

from dataclasses import replace
from unittest.mock import ANY

import pytest

from coordinator.common.config.sections.scaling import ScalingRule
from coordinator.fleet.scaling.autoscaling.deciding.inputs import Fleet
from tests.support.drivers.scaled_pool import START_MS, ScaledPool

both_policies = pytest.mark.parametrize("policy", ["tracking", "rules"])


@pytest.mark.parametrize(
    ("policy", "metric", "threshold", "change"),
    [
        *((policy, "cpu_percent", 70, (120, 11, "scale_out")) for policy in ("rules", "tracking")),
        *((policy, "cpu_percent", 85, (60, 13, "scale_out_fast")) for policy in ("rules", "tracking")),
        *((policy, "queue_depth", 100, (120, 15, "scale_out_max")) for policy in ("rules", "tracking")),
        ("tracking", "memory_percent", 85, (120, 11, "memory")),
        ("tracking", "gpt_latency", 2_000, (120, 11, "model_latency")),
        ("tracking", "active_users", 400, (120, 11, "sessions")),
        ("tracking", "gpt_rate_limit_percent", 80, (120, 11, "rate_limit")),
    ],
)
def test_scale_out_rules(policy: str, metric: str, threshold: int, change: tuple[int, int, str]) -> None:
    """Each rule acts after its duration, only above its threshold, and records its metric."""
    for value, expected in ((threshold, []), (threshold + 1, [change])):
        pool = ScaledPool(10, policy=policy)
        decision = pool.run(change[0] + 1, 72, service_time=10, slot_utilization=70, **{metric: value})
        assert pool.changes == expected
    assert (metric, threshold + 1) in decision.inputs


@pytest.mark.parametrize(
    ("cpu_percent", "changes"),
    [
        (30, []),
        (20, [(600, 3, "scale_in"), (900, 2, "scale_in"), (1_200, 1, "scale_in")]),
        (19, [(600, 3, "scale_in"), (900, 1, "scale_in_safe")]),
    ],
)
def test_scale_in_rules(cpu_percent: int, changes: list[tuple[int, int, str]]) -> None:
    """Decreases are 300 s apart, the largest step wins, and one instance stays."""
    pool = ScaledPool(4, policy="rules")
    pool.run(2_000, 0, cpu_percent=cpu_percent)
    assert pool.changes == changes


def test_overlapping_rules_add_at_most_ten_a_minute() -> None:
    """The largest step wins, and the growth rate holds even without a cooldown."""
    pool = ScaledPool(1, policy="rules", scale_out_cooldown_s=0)
    assert pool.run(180, 1_000, cpu_percent=80).limit == "growth rate"
    assert pool.changes == [(120, 6, "scale_out_max"), (ANY, 11, "scale_out_max")]


def test_an_interrupted_condition_starts_again() -> None:
    """A rule needs an unbroken period, and a missing metric is not a low one."""
    pool = ScaledPool(4, policy="rules")
    for _ in range(3):
        pool.run(500, 0, cpu_percent=5)
        pool.run(2, 0)
    assert pool.changes == []


def test_configured_rules_replace_and_disable_built_in_ones() -> None:
    """A rule with a built-in name takes its place."""
    rules = (ScalingRule("scale_out", "wait_time > 2s", 200, 4),)
    pool = ScaledPool(1, rules=rules, disabled_rules=("scale_out_fast",))
    pool.run(202, 7, cpu_percent=99, wait_time=2_001)
    assert pool.changes == [(200, 5, "scale_out")]


def test_tracking_follows_a_step_up_and_down() -> None:
    """A step is answered in seconds and in full. The decrease waits until the burst is forgotten."""
    pool = ScaledPool(2)
    pool.run(100, 14)
    pool.run(100, 56)
    assert pool.changes == [(100, 8, "burst")]
    pool.run(200, 14)
    assert pool.scale.desired == 8
    pool.run(1_100, 14)
    assert pool.scale.desired == 2


@pytest.mark.parametrize(("load", "size"), [(330, 50), (390, 50), (399, 57), (315, 50), (308, 44)])
def test_tracking_ignores_small_deviations(load: int, size: int) -> None:
    """The size changes only outside 62-79% utilization."""
    pool = ScaledPool(50)
    pool.run(700, load)
    assert pool.scale.desired == size


def test_cpu_that_follows_the_slots_is_left_to_tracking() -> None:
    """At 75% of both, the CPU rule would add an instance that tracking does not want."""
    pool = ScaledPool(10)
    pool.run(600, 75, cpu_percent=75)
    assert pool.changes == []


def test_a_backlog_of_short_tasks_needs_few_instances() -> None:
    """Waiting tasks are weighted by their duration."""
    pool = ScaledPool(1)
    pool.run(10, 3_010, service_time=100)
    assert pool.scale.desired == 3


def test_a_slow_or_throttling_provider_does_not_grow_the_pool() -> None:
    """More instances would not help, and the throttled tasks keep the ones they have."""
    pool = ScaledPool(4)
    pool.run(1_000, 27, gpt_latency=9_000, gpt_rate_limit_percent=99)
    pool.run(1_000, 500, throttled_slots=40, gpt_rate_limit_percent=100)
    assert pool.changes == []


@pytest.mark.parametrize(
    ("policy", "load", "metrics", "limit"),
    [
        ("rules", 40, {"cpu_percent": 2}, "demand"),
        ("tracking", 4, {"cpu_percent": 60}, "CPU load"),
    ],
)
def test_load_vetoes_scale_in(policy: str, load: int, metrics: dict[str, float], limit: str) -> None:
    """Full slots at low CPU keep their instances, and so does high CPU with free slots."""
    pool = ScaledPool(4, policy=policy)
    pool.run(2_000, load, **metrics)
    assert [(each.after, each.limit) for each in pool.scale.decisions] == [(4, limit)]


@both_policies
def test_scale_to_zero_and_back(policy: str) -> None:
    """One long task, or tasks too short to be sampled, keep the last instance. A waiting task brings it back."""
    pool = ScaledPool(1, policy=policy, instances_min=0)
    pool.run(3_600, 1, cpu_percent=1)
    pool.run(1_000, 0, cpu_percent=1, request_rate=0.1)
    assert pool.changes == []
    assert pool.run(400, 0, cpu_percent=1).after == 0
    decision = pool.run(1, 1)
    assert (decision.after, decision.rule) == (1, "activation")


@both_policies
def test_missing_metrics_hold_the_size(policy: str) -> None:
    """Eight instances stay through twenty minutes without data, which do not count as low load afterwards."""
    pool = ScaledPool(8, policy=policy)
    pool.run(200, 0, cpu_percent=1)
    pool.run(1_200, None)
    assert [each.describe() for each in pool.scale.decisions] == [
        "hold at 8 (no_data: the pool's metrics are unavailable)"
    ]
    pool.run(200, 0, cpu_percent=1)
    assert [(each.after, each.rule) for each in pool.scale.decisions] == [(8, "no_data"), (8, "steady")]


@both_policies
@pytest.mark.parametrize(("is_failing", "limit"), [(True, "failed starts"), (False, "instances not ready")])
def test_instances_that_never_report_cause_no_climb(policy: str, is_failing: bool, limit: str) -> None:
    """A condition that persists because starts crash or hang is answered once."""
    pool = ScaledPool(3, policy=policy)
    pool.fleet = Fleet(2, is_failing=is_failing)
    pool.run(3_600, 16, cpu_percent=81)
    assert [(each.after, each.limit) for each in pool.scale.decisions] == [(3, limit)]


def test_a_new_leader_keeps_the_cooldown() -> None:
    """The second increase comes 60 s after the first."""
    pool = ScaledPool(1)
    pool.run(10, 14)
    pool.change_leader()
    assert pool.run(20, 35).limit == "scale-out cooldown"
    pool.run(100, 35)
    assert pool.changes == [(6, 2, "burst"), (66, 5, "burst")]


@both_policies
def test_an_emergency_ignores_cooldowns_and_backs_off(policy: str) -> None:
    """All instances are replaced at once, then at doubling intervals that survive a failover."""
    pool = ScaledPool(3, policy=policy)
    pool.scale = replace(pool.scale, scaled_out_ms=START_MS)
    assert not pool.run(2, 0, healthy_instances=1, unhealthy_instances=2).replaces_all
    for _ in range(10):
        pool.run(50, 0, healthy_instances=0, unhealthy_instances=3)
        pool.change_leader()
    assert [(each.at_ms - START_MS) / 1_000 for each in pool.scale.decisions if each.replaces_all] == [2, 62, 182, 422]


@both_policies
@pytest.mark.parametrize(("forecast", "size"), [(0, 10), (91, 10), (92, 14), (154, 22)])
def test_a_forecast_only_scales_out(policy: str, forecast: float, size: int) -> None:
    """It must need over 1.3 times the size. The instances then stay until the predicted time."""
    pool = ScaledPool(10, policy=policy)
    pool.forecast = forecast
    pool.run(120, 70, cpu_percent=25)
    pool.forecast = 0
    pool.run(780, 70, cpu_percent=25)
    assert pool.scale.desired == size


def test_a_pool_keeps_what_the_forecast_needs() -> None:
    """The load has fallen, but is expected back."""
    pool = ScaledPool(10)
    pool.forecast = 62
    pool.run(2_000, 7)
    assert [after for _, after, _ in pool.changes] == [8]


def test_a_rule_that_is_about_to_fire_vetoes_scale_in() -> None:
    """Few slots are busy, but the memory has just become short."""
    pool = ScaledPool(4)
    pool.run(250, 4)
    pool.run(100, 4, memory_percent=90)
    assert pool.changes == []


@pytest.mark.parametrize(("unmanaged", "is_emergency"), [(3, False), (2, True)])
def test_an_emergency_needs_an_instance_that_can_be_replaced(unmanaged: int, is_emergency: bool) -> None:
    pool = ScaledPool(3)
    pool.fleet = Fleet(ready=3, unmanaged=unmanaged)
    assert pool.run(2, 0, healthy_instances=0, unhealthy_instances=3).replaces_all == is_emergency


def test_a_paused_pool_reports_what_it_would_do() -> None:
    """Neither load nor an emergency acts."""
    pool = ScaledPool(2)
    pool.scale = replace(pool.scale, paused=True)
    decision = pool.run(100, 35)
    assert (decision.after, decision.wanted, decision.limit) == (2, 5, "paused")
    assert not pool.run(2, 0, healthy_instances=0, unhealthy_instances=2).replaces_all


def test_workers_started_by_hand_count() -> None:
    """They raise the minimum without starting a cooldown, and their real slot count is used."""
    pool = ScaledPool(1)
    pool.fleet = Fleet(3, unmanaged=3, slots_each=5)
    pool.run(10, 14)
    assert pool.changes == [(0, 3, "limits"), (6, 4, "burst")]


def test_a_new_leader_explains_why_an_idle_pool_stays() -> None:
    """No cooldown is running, so the reason names the observation period."""
    assert "a decrease needs 200 s more" in ScaledPool(8).run(102, 0).reason
    assert "decrease" not in ScaledPool(8).run(102, 56).reason


def test_only_recent_growth_counts_as_added() -> None:
    """An old increase does not excuse missing instances."""
    pool = ScaledPool(2)
    pool.run(20, 35)
    assert (pool.scale.added_since(START_MS), pool.scale.added_since(START_MS + 20_000)) == (3, 0)
