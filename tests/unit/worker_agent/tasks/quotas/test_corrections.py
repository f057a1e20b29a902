"""An operator's reset undoes any wrong charge, and keeps everybody else's."""

from __future__ import annotations

import math
from typing import Any

import pytest

from coordinator.api.v1.quota_pb2 import (
    QuotaDecision,
    QuotaOperation,
    ResetQuotaBalanceRequest,
    ResetQuotaBalanceResponse,
    SettleQuota,
)
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.usage import Usage
from coordinator.fleet.quotas.model import OPERATIONS_MAX, TTL_S_MAX
from tests.unit.worker_agent.tasks.quotas.test_budgets import levels, measure
from tests.unit.worker_agent.tasks.quotas.test_ledger import Driver
from worker_agent.tasks.quotas.corrections import check_reset

MILLION = Usage(1, cost_usd=1_000_000).to_proto()
CAPS: dict[str, float] = {"usd_per_month": 5_000, "usd_per_day": 500, "usd_per_min": 100}


def reset(driver: Driver, scope: str, name: str = "", **amounts: float) -> ResetQuotaBalanceResponse:
    request = ResetQuotaBalanceRequest(scope=scope, name=name, amounts=amounts)
    check_reset(request)
    driver.begin(request)
    response = driver.ledger.reset(request)
    driver.commit()
    return response


def open_a_million(driver: Driver, **fields: Any) -> QuotaDecision:
    return driver.reserve(0, "ann", hold={"usd": 1e6}, usage=MILLION, task="chat", is_sent=True, **fields)


def charge_a_million(driver: Driver, **fields: Any) -> None:
    driver.apply(open_a_million(driver, **fields).reservation_id, settle=SettleQuota(usage=MILLION))


def monthly_usd(driver: Driver, user: str = "ann") -> dict[str, float]:
    return {each.scope: each.usage.get("usd_per_month", 0) for each in driver.describe(user=user).accounts[:2]}


@pytest.mark.parametrize("state", ["settled", "open", "expired", "expiring"])
def test_a_reset_of_the_user_lets_everybody_work_again(state: str) -> None:
    """No daily budget, rate, open reservation or failover brings the refusals back."""
    driver = Driver(cluster=CAPS)
    assert driver.call(Usage(10, cost_usd=3), "bob").allowed
    if state == "settled":
        charge_a_million(driver)
    else:
        open_a_million(driver)
    if state == "expired":
        driver.now_ms += 60_000
    assert not driver.call(Usage(10, cost_usd=1), "bob").allowed
    if state == "expiring":
        driver.now_ms += 60_000

    assert reset(driver, "user", "ann").is_done
    assert driver.call(Usage(10, cost_usd=1), "bob").allowed
    driver.restart()
    driver.now_ms += round(1_000 * TTL_S_MAX)
    assert monthly_usd(driver) == {"user": 0, "cluster": 4}
    assert levels(driver) == (0.8, 0)
    assert measure(driver).values["usd_today"] == 4
    assert [each.name for each in driver.describe(top=5, top_by="usd").accounts] == ["bob"]
    assert driver.call(Usage(10, cost_usd=1), "ann").allowed


def test_a_user_who_is_reset_after_the_cluster_leaves_its_stated_total() -> None:
    driver = Driver(cluster=CAPS)
    charge_a_million(driver)
    reset(driver, "cluster", usd_per_month=1_200)
    reset(driver, "user", "ann")
    assert monthly_usd(driver) == {"user": 0, "cluster": 1_200}


def test_a_repeated_reset_credits_the_cluster_once() -> None:
    driver = Driver()
    driver.call(Usage(10, cost_usd=3), "bob")
    charge_a_million(driver)
    assert reset(driver, "user", "ann", usd_per_month=2).corrections
    assert not reset(driver, "user", "ann", usd_per_month=2).corrections
    assert monthly_usd(driver) == {"user": 2, "cluster": 5}


def test_a_call_that_is_open_during_a_reset_is_still_charged() -> None:
    driver = Driver(user={"concurrency": 1})
    call = driver.reserve(100)
    assert reset(driver, "user", "ann").released_reservations == 1
    assert driver.reserve(1).limit_name == "concurrency"
    assert driver.settle(call, 70).allowed
    assert driver.usage("tokens_per_month") == 70


def test_a_reservation_that_is_settled_in_the_same_tick_is_reset_too() -> None:
    driver = Driver()
    settle = QuotaOperation(reservation_id=open_a_million(driver).reservation_id, settle=SettleQuota(usage=MILLION))
    request = ResetQuotaBalanceRequest(scope="user", name="ann")
    driver.begin(settle, request)
    driver.ledger.apply(settle)
    driver.ledger.reset(request)
    driver.commit()
    assert monthly_usd(driver) == {"user": 0, "cluster": 0}


def test_more_reservations_than_fit_a_commit_take_several_calls() -> None:
    driver = Driver()
    for _ in range(OPERATIONS_MAX + 1):
        open_a_million(driver)
    assert [reset(driver, "cluster", usd_per_month=7).is_done for _ in range(2)] == [False, True]
    assert monthly_usd(driver) == {"user": 0, "cluster": 7}


def test_a_reset_of_an_instance_does_not_credit_the_cluster_again() -> None:
    driver = Driver(instance={"usd_per_month": 50}, reserve={"usd_per_month": 10})
    driver.call(Usage(10, cost_usd=3), "bob")
    charge_a_million(driver, instance="w1")
    reset(driver, "user", "ann")
    assert not driver.reserve(0, "bob", hold={"usd": 1}, instance="w1").allowed
    reset(driver, "instance", "w1")
    assert monthly_usd(driver)["cluster"] == 3
    assert driver.reserve(0, "bob", hold={"usd": 1}, instance="w1").allowed


def test_only_the_refusal_that_an_operator_reads_names_the_command() -> None:
    driver = Driver(cluster={"usd_per_month": 5_000, "submissions_per_day": 1})
    charge_a_million(driver)
    assert "`clusterctl quota reset`" in driver.call(Usage(10, cost_usd=1), "bob").reason
    assert driver.reserve(0, "bob", spend={"submissions": 1}).allowed
    refusal = driver.reserve(0, "bob", spend={"submissions": 1})
    assert refusal.reason.endswith("1 requested")


@pytest.mark.parametrize(
    "fields",
    [
        {"scope": "task"},
        {"scope": "user"},
        {"scope": "cluster", "name": "ann"},
        {"scope": "cluster", "amounts": {"concurrency": 1}},
        *({"scope": "cluster", "amounts": {"usd_per_day": each}} for each in (-1, math.nan, math.inf)),
    ],
)
def test_an_invalid_reset_is_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest):
        check_reset(ResetQuotaBalanceRequest(**fields))
