"""From the ledger's refusals to the problems of the status, in virtual time."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordinator.api.v1.quota_pb2 import ResetQuotaBalanceRequest
from coordinator.api.v1.session_pb2 import Heartbeat
from coordinator.common.metrics.registry import Subject
from coordinator.common.metrics.samples import Sample
from coordinator.common.model.usage import Usage
from coordinator.fleet.monitoring.alerts.observation import observe
from coordinator.fleet.monitoring.alerts.problems import alert_problems
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN
from tests.unit.coordinator.fleet.monitoring.test_monitor import Leader
from tests.unit.worker_agent.tasks.quotas.test_ledger import Driver
from worker_agent.tasks.quotas.budgets import IDLE_MS, REFUSAL_MS
from worker_agent.tasks.quotas.history import DAY_MS
from worker_agent.tasks.quotas.ledger import ACCOUNTS, Ledger, account_key, read_account


def measure(driver: Driver) -> Sample:
    budgets = driver.ledger.budgets
    keys = {*map(account_key, budgets.subjects), *(key for key in driver.rows if key.startswith(f"{ACCOUNTS}instance"))}
    return budgets.measure((read_account(driver.policy, key, driver.rows.get(key)) for key in keys), driver.now_ms)


def levels(driver: Driver) -> tuple[float, float]:
    values = measure(driver).values
    return values["budget_percent"], values["budgets_spent"]


def test_a_shared_budget_warns_and_then_is_the_first_problem(tmp_path: Path) -> None:
    driver, leader = Driver(cluster={"tokens_per_month": 100}), Leader(tmp_path)

    def problems() -> list[tuple[str, bool]]:
        leader.monitor.on_heartbeat("w1", Heartbeat(samples=[measure(driver).to_proto(Subject("node"))]))
        leader.clock.advance(1)
        leader.monitor.refresh(leader.state)
        found = alert_problems(leader.state, leader.monitor, leader.config.alerts, leader.clock.wall_ms())
        return [(each.text, each.is_critical) for each in found]

    command = "and `clusterctl quota set cluster tokens_per_month=AMOUNT` raises it"
    assert driver.spend(97)
    assert not problems()
    (seen,) = observe(leader.monitor, leader.state, BUILT_IN["budget_nearly_spent"]).values()
    assert (seen.holds, seen.cause) == (True, f"the cluster's tokens_per_month is at 97 of 100, {command}")
    assert not driver.reserve(10, "bob").allowed
    ((text, is_critical),) = problems()
    assert f"the cluster's tokens_per_month is spent, at 97 of 100, {command}" in text
    assert is_critical


def test_a_budget_above_its_cap_is_spent_although_nobody_was_refused(tmp_path: Path) -> None:
    driver = Driver(cluster={"tokens_per_month": 100})
    leader = Leader(tmp_path)
    assert driver.spend(1_000, is_sent=True)
    leader.monitor.on_heartbeat("w1", Heartbeat(samples=[measure(driver).to_proto(Subject("node"))]))
    leader.clock.advance(1)
    leader.monitor.refresh(leader.state)
    assert observe(leader.monitor, leader.state, BUILT_IN["budget_nearly_spent"])["cluster"].holds is False
    ((text, *_),) = alert_problems(leader.state, leader.monitor, leader.config.alerts, leader.clock.wall_ms())
    assert "tokens_per_month is spent, at 1,000 of 100" in text
    assert "`clusterctl quota reset`" in text


@pytest.mark.parametrize("end", ["raised", "removed", "next day", "nobody asks"])
def test_a_budget_stops_blocking(end: str) -> None:
    driver = Driver(cluster={"tokens_per_day": 100})
    driver.now_ms += DAY_MS // 2 - 1
    driver.now_ms -= REFUSAL_MS * (end == "nobody asks")
    driver.spend(98)
    driver.reserve(3)
    assert levels(driver) == (98, 1)
    if end in ("raised", "removed"):
        driver.policy = Driver(cluster={"tokens_per_day": 200} if end == "raised" else {}).policy
    else:
        driver.now_ms += REFUSAL_MS if end == "nobody asks" else 1
    assert levels(driver) == ({"raised": 49, "nobody asks": 98}.get(end, 0), 0)


def test_what_is_not_a_spent_shared_budget() -> None:
    """A user's own budget, a rate, open reservations, and one request for more than everything."""
    driver = Driver(user={"tokens_per_day": 10}, cluster={"tokens_per_min": 10})
    driver.spend(10)
    assert not driver.reserve(1).allowed
    assert levels(driver) == (0, 0)
    driver = Driver(cluster={"tokens_per_day": 100})
    assert driver.reserve(90).allowed
    for tokens in (90, 101):
        assert not driver.reserve(tokens).allowed
        assert levels(driver) == (0, 0)


@pytest.mark.parametrize("limit", [0, 5])
def test_a_budget_that_is_lowered_below_one_call_is_spent(limit: float) -> None:
    driver = Driver()
    driver.spend(10)
    driver.policy = Driver(cluster={"tokens_per_day": limit}).policy
    assert driver.reserve(10).error.code == "QuotaTooSmall"
    assert levels(driver)[1] == 1


def test_refused_submissions_count_also_after_a_failover() -> None:
    driver = Driver(cluster={"submissions_per_day": 4})
    assert driver.reserve(0, spend={"submissions": 3}).allowed
    driver.restart()
    assert levels(driver) == (75, 0)
    assert not driver.reserve(0, spend={"submissions": 2}).allowed
    assert levels(driver) == (75, 1)


def test_an_instance_is_named_until_it_falls_idle() -> None:
    driver = Driver(instance={"tokens_per_month": 10})
    driver.spend(10, instance="w1")
    driver.reserve(1, instance="w1")
    note = measure(driver).notes["budgets_spent"]
    assert note.startswith("instance w1's tokens_per_month is spent")
    assert "`clusterctl quota set instance w1 tokens_per_month=AMOUNT`" in note
    driver.now_ms += IDLE_MS
    assert levels(driver) == (0, 0)


def test_many_users_within_their_budgets_raise_an_alert(tmp_path: Path) -> None:
    """The cluster's total needs no limit to be watched, and starts again each day."""
    driver = Driver()
    leader = Leader(tmp_path)

    def is_high() -> bool | None:
        leader.monitor.on_heartbeat("w1", Heartbeat(samples=[measure(driver).to_proto(Subject("node"))]))
        leader.clock.advance(1)
        leader.monitor.refresh(leader.state)
        return observe(leader.monitor, leader.state, BUILT_IN["daily_cost_high"])["cluster"].holds

    for number in range(13):
        assert is_high() is False
        assert driver.call(
            Usage(4_500_000, cached_tokens=500_000, cost_usd=8 if number % 2 else None), f"stranger{number}"
        ).allowed
    assert is_high()
    driver.now_ms += DAY_MS
    assert is_high() is False


@pytest.mark.parametrize(
    ("usage", "setting"),
    [(Usage(1_000, cost_usd=10), "usd_per_day"), (Usage(5_000_000, cost_usd=None), "tokens_per_day")],
)
def test_tasks_without_a_user_share_a_budget_that_pages(usage: Usage, setting: str) -> None:
    """It stops no user, survives a failover, and renews the next day. The alert's command works."""
    driver = Driver()
    assert all(driver.call(usage, "").allowed for _ in range(10))
    driver.restart()
    refusal = driver.call(usage, "")
    assert (refusal.allowed, refusal.scope) == (False, "no-user")
    assert levels(driver) == (100, 1)
    assert f"`clusterctl quota set no-user {setting}=AMOUNT`" in measure(driver).notes["budgets_spent"]
    assert driver.call(usage, "ann").allowed

    default = driver.policy
    driver.policy = Driver(**{"no-user": {setting: 1e9}}).policy
    assert driver.call(usage, "").allowed
    assert levels(driver)[1] == 0
    driver.policy = default
    driver.now_ms += DAY_MS
    assert driver.call(usage, "").allowed


def test_the_budget_without_a_user_holds_for_calls_that_start_together() -> None:
    driver = Driver()
    decisions = [driver.reserve(0, "", hold={"usd": 30}) for _ in range(5)]
    assert [each.allowed for each in decisions] == [True, True, True, False, False]


def test_resetting_the_budget_without_a_user_corrects_the_clusters() -> None:
    driver = Driver(cluster={"usd_per_day": 200})
    driver.call(Usage(1_000, cost_usd=100), "")
    driver.call(Usage(1_000, cost_usd=4), "ann")
    request = ResetQuotaBalanceRequest(scope="no-user")
    driver.begin(request)
    driver.ledger.reset(request)
    driver.commit()
    assert levels(driver) == (2, 0)


def test_no_row_names_the_tasks_without_a_user_during_an_upgrade() -> None:
    """An older worker may host the ledger next."""
    driver = Driver()
    driver.ledger = Ledger(cluster_version=lambda: 0)
    assert driver.reserve(0, "", hold={"usd": 101}).allowed
    assert "no-user" not in str(driver.rows)
