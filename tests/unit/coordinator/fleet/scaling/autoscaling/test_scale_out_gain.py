"""No rule keeps adding instances that do not help, and none stops while they do. Metrics follow from the size."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from coordinator.common.config.sections.scaling import ScalingRule
from coordinator.common.model.scaling import Cause
from coordinator.fleet.scaling.autoscaling.model import Decision, Limit
from tests.support.drivers.scaled_pool import ScaledPool

Model = Callable[[int], dict[str, float]]
both_policies = pytest.mark.parametrize("policy", ["tracking", "rules"])


def run(pool: ScaledPool, seconds: int, load: float, model: Model) -> Decision:
    return [pool.run(5, load, **model(pool.scale.desired)) for _ in range(seconds // 5)][-1]


def largest(pool: ScaledPool) -> int:
    return max(size for _, size, _ in pool.changes)


@pytest.mark.parametrize(("metric", "value"), [("memory_percent", 86), ("cpu_percent", 75), ("cpu_percent", 99)])
def test_an_idle_pool_stays_at_one_instance(metric: str, value: float) -> None:
    """Its instances hold a model, or spin. The history says once why nothing is added."""
    pool = ScaledPool(1, step_s=5)
    pool.run(3_600, 0, **{metric: value})
    (hold,) = pool.scale.decisions
    assert (hold.after, hold.limit) == (1, Limit.NO_GAIN)
    assert f"{metric} > " in hold.reason
    assert "mostly idle" in hold.reason


def test_a_useless_instance_is_given_back_and_not_tried_again() -> None:
    """Memory stays at 86% under a light load. A new leader knows the result too."""
    pool = ScaledPool(1, step_s=5)
    pool.run(1_800, 3, memory_percent=86)
    pool.change_leader()
    assert "from 1 to 2 instances" in pool.run(1_800, 3, memory_percent=86).reason
    assert [size for _, size, _ in pool.changes] == [2, 1]


@both_policies
@pytest.mark.parametrize(
    "when", ["error_rate > 5", "avg(error_rate, 5m) > 5", "not error_rate <= 5", "error_rate > 9 or wait_time > 1h"]
)
def test_a_rule_with_a_noisy_unrelated_condition_stops(policy: str, when: str) -> None:
    """The condition and the load vary, but not with the size."""
    rng = random.Random(1)
    pool = ScaledPool(2, step_s=5, policy=policy, rules=(ScalingRule("errors", when, for_s=0),))
    for _ in range(1_500):
        pool.run(5, rng.uniform(6, 12), error_rate=rng.uniform(3, 20), service_time=rng.uniform(900, 1_100))
    assert 2 < largest(pool) <= 6
    assert any(each.limit == Limit.NO_GAIN and each.rule == "errors" for each in pool.scale.decisions)


@both_policies
@pytest.mark.parametrize(
    ("when", "model", "size"),
    [
        ("memory_percent > 85", lambda size: {"memory_percent": 82 + 17 / size}, 6),
        ("wait_time > 2s", lambda size: {"wait_time": 24_000 / size}, 12),
        ("healthy_instances < 15", lambda size: {}, 15),
        ("active_users > 40 * healthy_instances", lambda size: {"active_users": 480}, 12),
        # The CPU is saturated until the twelfth instance, and only the throughput shows progress.
        (
            "cpu_percent > 60",
            lambda size: {"cpu_percent": min(100, 1_200 / size), "service_time": 1_000 / min(12, size)},
            20,
        ),
    ],
)
def test_a_rule_that_helps_runs_until_it_clears(policy: str, when: str, model: Model, size: int) -> None:
    """It is never reported as useless."""
    rules, disabled = (ScalingRule("own", when, 60),), ("scale_out", "scale_out_fast", "memory", "sessions")
    pool = ScaledPool(2, step_s=5, policy=policy, rules=rules, disabled_rules=disabled)
    run(pool, 2_400, 12, model)
    assert largest(pool) == size
    assert Limit.NO_GAIN not in {each.limit for each in pool.scale.decisions}


def serve(pool: ScaledPool, seconds: int, per_s: float, limit_per_s: float, tasks: float = 0) -> tuple[float, Decision]:
    """Offer tasks of one second that share a resource. Return the unfinished tasks and the last decision."""
    for _ in range(seconds // 5):
        busy = min(max(tasks, per_s), pool.scale.desired * 10)
        done_per_s = min(busy, limit_per_s)
        tasks = max(per_s, tasks + 5 * (per_s - done_per_s))
        metrics = {"request_rate": per_s, "tasks_completed": 60 * done_per_s, "service_time": 1_000 * busy / done_per_s}
        decision = pool.run(5, tasks, **metrics)
    return tasks, decision


@both_policies
@pytest.mark.parametrize("per_s", [5.5, 8, 50])
def test_a_shared_bottleneck_stops_the_growth(policy: str, per_s: float) -> None:
    """A database serves five tasks a second, so the backlog grows at any size. Growth resumes once it is repaired."""
    pool = ScaledPool(1, step_s=5, policy=policy)
    tasks, decision = serve(pool, 7_200, per_s, 5)
    assert decision.limit == Limit.NO_GAIN
    assert (stopped := largest(pool)) <= 25
    if per_s == 50:
        serve(pool, 600, per_s, 10_000, tasks)
        assert largest(pool) > stopped


def test_a_provider_that_became_slower_still_gets_instances() -> None:
    """It looks like a bottleneck at first, but a probe shows that the throughput follows the size."""
    pool = ScaledPool(1, step_s=5)
    pool.run(60, 5_000, service_time=10_000)
    pool.run(900, 5_000, service_time=110_000)
    assert Limit.PROBE in {each.limit for each in pool.scale.decisions}
    assert pool.scale.desired == 100


def test_slower_tasks_after_a_calm_period_get_instances_at_once() -> None:
    """An increase that let the pool catch up says nothing against the next."""
    pool = ScaledPool(1, step_s=5)
    pool.run(300, 20, service_time=1_000)
    assert pool.run(10, 60, service_time=3_000).after > 3


def test_a_hanging_provider_gets_no_instances() -> None:
    """Every new slot would only hold another unanswered call."""
    pool = ScaledPool(2, step_s=5)
    pool.forecast = 20
    pool.run(1_000, 500, gpt_calls_unanswered=20, gpt_replies_per_min=0, usual_quiet_time=0)
    assert pool.changes == []


def test_a_model_that_is_always_slow_gets_instances() -> None:
    pool = ScaledPool(2, step_s=5)
    assert pool.run(30, 50, gpt_calls_unanswered=20, gpt_replies_per_min=0, usual_quiet_time=130_000).after > 2


@both_policies
def test_a_hanging_handler_gets_no_instances(policy: str) -> None:
    """Not even if it spins. The history says why."""
    pool = ScaledPool(2, step_s=5, policy=policy)
    pool.run(1_000, 500, tasks_stuck=20, cpu_percent=100)
    assert [(each.after, each.limit) for each in pool.scale.decisions] == [(2, Limit.HANGING)]


@pytest.mark.parametrize("ending", ["cleared", "set by hand"])
def test_a_hold_ends(ending: str) -> None:
    """The rule gets another trial."""
    pool = ScaledPool(1, step_s=5)
    pool.run(900, 3, memory_percent=86)
    if ending == "cleared":
        pool.run(400, 3, memory_percent=50)
    else:
        pool.scale = pool.scale.apply(replace(pool.scale.decisions[-1], rule=Cause.MANUAL, limit=""))
    pool.run(200, 3, memory_percent=86)
    assert [size for _, size, _ in pool.changes] == [2, 1, 2]
