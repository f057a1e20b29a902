"""The ledger's decisions, in virtual time."""

from __future__ import annotations

import gc
import math
from datetime import UTC, datetime
from itertools import count
from random import Random
from typing import Any

import pytest

from coordinator.api.v1.quota_pb2 import (
    GetQuotaUsageRequest,
    GetQuotaUsageResponse,
    QuotaDecision,
    QuotaOperation,
    RenewQuota,
    ReserveQuota,
    SettleQuota,
)
from coordinator.common.model.usage import Usage
from coordinator.fleet.quotas.model import TOP_USERS_MAX
from coordinator.fleet.quotas.policy import QuotaRules, Rule, Subject
from worker_agent.tasks.quotas.account import Account
from worker_agent.tasks.quotas.history import DAY_MS
from worker_agent.tasks.quotas.ledger import ACCOUNTS, STATE, Ledger, LedgerRequest


class Driver:
    """Runs each call as one committed turn. Time starts at noon on 30 December."""

    def __init__(self, **scopes: dict[str, float]) -> None:
        self.policy = QuotaRules(Rule(Subject(scope), tuple(limits.items())) for scope, limits in scopes.items())
        self.now_ms = int(datetime(2030, 12, 30, 12, tzinfo=UTC).timestamp()) * 1000
        self.rows: dict[str, bytes] = {}
        self._ids = count()
        self.restart()

    def restart(self) -> None:
        self.ledger = Ledger()
        for key, row in self.rows.items():
            if key.startswith(STATE):
                self.ledger.recover(key, row)

    def begin(self, *requests: LedgerRequest) -> None:
        self.ledger.supply([self.rows.get(key) for key in self.ledger.begin(self.policy, self.now_ms, requests)])

    def commit(self) -> None:
        history = self.ledger.history.rows([self.rows.get(key) for key in self.ledger.history.added])
        self.rows = {key: row for key, row in {**self.rows, **self.ledger.take_rows(), **history}.items() if row}

    def apply(self, reservation_id: str, **kind: Any) -> QuotaDecision:
        self.begin(operation := QuotaOperation(reservation_id=reservation_id, **kind))
        decision = self.ledger.apply(operation)
        self.commit()
        return decision

    def reserve(self, tokens: float, user: str = "ann", reservation_id: str = "", **fields: Any) -> QuotaDecision:
        fields = {"spend": {"requests": 1}, "hold": {"tokens": tokens, "concurrency": 1}, **fields}
        return self.apply(reservation_id or str(next(self._ids)), reserve=ReserveQuota(user=user, **fields))

    def settle(self, decision: QuotaDecision, tokens: float) -> QuotaDecision:
        return self.apply(decision.reservation_id, settle=SettleQuota(used={"tokens": tokens}))

    def spend(self, tokens: float, user: str = "ann", **fields: Any) -> bool:
        return self.settle(self.reserve(tokens, user, **fields), tokens).allowed

    def call(self, usage: Usage, user: str = "ann") -> QuotaDecision:
        """Make a model call. Like a real one, it learns what was cached only from the reply."""
        hold = {"tokens": usage.input_tokens + 32_768} if usage.tokens else {}
        if usage.cost_usd:
            hold["usd"] = usage.cost_usd
        decision = self.reserve(0, user, hold=hold, usage=Usage(usage.input_tokens, cost_usd=usage.cost_usd).to_proto())
        if decision.allowed:
            self.apply(decision.reservation_id, settle=SettleQuota(usage=usage.to_proto()))
        return decision

    def describe(self, **fields: Any) -> GetQuotaUsageResponse:
        self.begin(request := GetQuotaUsageRequest(**fields))
        response = self.ledger.describe(request)
        self.commit()
        return response

    def usage(self, name: str) -> float:
        return self.describe(user="ann").accounts[0].usage[name]


def test_the_defaults_admit_a_long_conversation() -> None:
    """An agent can send 200,000 tokens every 6 s, and only the new ones count as uncached."""
    quota = Driver()
    for _ in range(200):
        assert quota.call(Usage(199_000, cached_tokens=195_000, output_tokens=1_000)).allowed
        quota.now_ms += 6_000
    assert quota.usage("tokens_per_day") == 40_000_000
    assert quota.usage("uncached_tokens_per_day") == 1_000_000


def test_the_default_budget_fits_a_day_of_openclaw() -> None:
    """It makes 49 turns of its own, and answers 50 messages with three calls each."""
    quota = Driver()
    first = Usage(40_000, output_tokens=200, cost_usd=None)
    later = Usage(44_000, cached_tokens=40_000, output_tokens=1_000, cost_usd=None)
    for usage in [first] * 49 + [first, later, later] * 50:
        assert quota.call(usage).allowed
        quota.now_ms += 60_000


def calls_allowed(quota: Driver, usage: Usage) -> int:
    """Make a call each minute until one is refused, and return how many were not."""
    for number in range(600):
        quota.now_ms += 60_000
        if not quota.call(usage).allowed:
            return number
    return 600


def test_an_operators_budget_replaces_the_built_in_one() -> None:
    """One in tokens leaves it in place for what has no tokens, and one in money needs a price."""
    model_call = Usage(1_000, cost_usd=1)
    sms = Usage(cost_usd=1)
    assert calls_allowed(Driver(user={"usd_per_month": 30}), sms) == 30
    assert calls_allowed(Driver(user={"usd_per_day": 10}), Usage(1_000, cost_usd=None)) == 0
    assert calls_allowed(Driver(user={"requests_per_day": 30}), model_call) == 10
    in_tokens = Driver(user={"tokens_per_day": 30_000})
    assert calls_allowed(in_tokens, model_call) == 30
    assert calls_allowed(in_tokens, sms) == 10


def test_a_price_that_only_the_reply_names_counts() -> None:
    """Such a call is reserved in tokens and charged in money, and must not slip between the two budgets."""
    quota = Driver()
    unpriced = Usage(1_000, cost_usd=None).to_proto()
    first = quota.reserve(1_000, usage=unpriced)
    quota.apply(first.reservation_id, settle=SettleQuota(usage=Usage(1_000, cost_usd=11).to_proto()))
    assert quota.reserve(1_000, usage=unpriced).limit_name == "usd_per_day"


@pytest.mark.parametrize(
    ("usage", "calls", "limit"),
    [
        (Usage(100_000, cached_tokens=100_000, cost_usd=0.05), 200, "usd_per_day"),
        (Usage(cost_usd=0.1), 100, "usd_per_day"),
        (Usage(100_000, cost_usd=None), 50, "unpriced_tokens_per_day"),
        (Usage(500_000, cached_tokens=500_000, cost_usd=None), 91, "unpriced_tokens_per_day"),
    ],
)
def test_the_default_budget_stops_one_user_until_the_next_day(usage: Usage, calls: int, limit: str) -> None:
    """It covers cached tokens and phone minutes, lasts through a failover, and affects nobody else."""
    quota = Driver()
    assert calls_allowed(quota, usage) == calls
    quota.restart()
    refusal = quota.call(usage)
    assert refusal.limit_name == limit
    assert quota.call(usage, "bob").allowed
    quota.now_ms += refusal.throttle_delay_ms
    assert quota.call(usage).allowed


def test_a_late_settlement_returns_what_was_cached() -> None:
    """An expired call is charged its whole prompt, until its worker reports the provider's counts."""
    quota = Driver()
    call = quota.reserve(1_000, task="chat", ttl_s=1, usage=Usage(1_000).to_proto())
    quota.now_ms += 2_000
    assert quota.usage("uncached_tokens_per_day") == 1_000
    quota.apply(call.reservation_id, settle=SettleQuota(usage=Usage(1_000, cached_tokens=900).to_proto()))
    assert quota.usage("uncached_tokens_per_day") == 100


def start_call(quota: Driver) -> QuotaDecision:
    """Reserve a prompt of 1,000 tokens and a reply, at a dollar for 1,000 tokens."""
    return quota.reserve(0, hold={"tokens": 5_096, "usd": 5.096}, usage=Usage(1_000, cost_usd=1).to_proto())


@pytest.mark.parametrize(
    ("limit", "amount", "calls"),
    [("tokens_per_day", 40_000, 27), ("usd_per_month", 40, 27), ("tokens_per_day", 3_000, 2), ("usd_per_day", 3, 2)],
)
def test_a_budget_is_used_to_its_end(limit: str, amount: float, calls: int) -> None:
    """Calls go on while their prompt fits, even if the budget is smaller than one reservation."""
    quota = Driver(user={limit: amount})
    used = SettleQuota(usage=Usage(1_000, output_tokens=500, cost_usd=1.5).to_proto())
    for _ in range(calls):
        decision = start_call(quota)
        assert decision.allowed
        quota.apply(decision.reservation_id, settle=used)
    assert start_call(quota).limit_name == limit


def test_no_call_starts_beside_one_that_may_overdraw() -> None:
    """The room for a reply is held even where it does not fit."""
    quota = Driver(user={"tokens_per_day": 8_000})
    assert [start_call(quota).allowed for _ in range(3)] == [True, True, False]


def test_a_refusal_says_exactly_when_to_retry() -> None:
    """The answer has the delay, the usage and the limit, and the same call succeeds after that delay."""
    quota = Driver(user={"tokens_per_min": 600, "tokens_burst": 1000})
    assert quota.spend(900)
    refusal = quota.reserve(300)
    assert (refusal.allowed, refusal.current_usage, refusal.limit) == (False, 900, 1000)
    assert (refusal.throttle_delay_ms, refusal.retry_after) == (20_000, quota.now_ms / 1000 + 20)
    quota.now_ms += 19_999
    assert not quota.spend(300)
    quota.now_ms += 1
    assert quota.spend(300)


@pytest.mark.parametrize("scope", ["user", "instance", "cluster"])
def test_a_refusal_by_one_limit_moves_no_counter(scope: str) -> None:
    """A call that passes the rate limit and fails the concurrency limit leaves every row as it was."""
    scopes: dict[str, dict[str, float]] = {"user": {"requests_per_min": 10}}
    scopes.setdefault(scope, {})["concurrency"] = 1
    quota = Driver(**scopes)
    assert quota.reserve(1, instance="w1").allowed
    before = quota.rows
    refusal = quota.reserve(1, instance="w1")
    assert (refusal.limit_name, refusal.scope, quota.rows) == ("concurrency", scope, before)


@pytest.mark.parametrize(
    ("limits", "name"),
    [
        ({"tokens_per_min": 1000}, "tokens_burst"),
        ({"tokens_per_min": 0, "tokens_burst": 5000}, "tokens_burst"),
        ({"tokens_per_day": 1000}, "tokens_per_day"),
        ({"concurrency": 0}, "concurrency"),
    ],
)
def test_an_impossible_amount_is_refused_permanently(limits: dict[str, float], name: str) -> None:
    """The refusal names the limit and suggests no retry, even if another limit is only used up."""
    quota = Driver(user=limits, cluster={"concurrency": 1})
    assert quota.reserve(0, user="").allowed
    refusal = quota.reserve(1001)
    assert (refusal.error.code, refusal.retry_after, refusal.throttle_delay_ms) == ("QuotaTooSmall", 0, 0)
    assert f"{name} of user 'ann'" in refusal.error.message


@pytest.mark.parametrize("bad", [-1, math.nan, math.inf, -math.inf, 1e300])
def test_bad_input_changes_nothing(bad: float) -> None:
    """Each invalid operation is refused, and the reservation can still be settled."""
    quota = Driver()
    reservation, before = quota.reserve(10), quota.rows
    refusals = [
        quota.reserve(bad),
        quota.reserve(1, spend={"requests": bad}),
        quota.reserve(1, ttl_s=bad),
        quota.reserve(1, hold={"gold": 1}),
        quota.reserve(1, "x" * 513),
        quota.reserve(1, "bob", reservation.reservation_id),
        quota.settle(reservation, bad),
        quota.apply("empty"),
    ]
    assert ({each.error.code for each in refusals}, quota.rows) == ({"InvalidRequest"}, before)
    assert quota.settle(reservation, 5).allowed


@pytest.mark.parametrize("actual", [0, 40, 5000])
def test_a_reservation_is_opened_and_settled_once(actual: int) -> None:
    """Repeats change nothing, also after a failover. The actual amount is charged even beyond the limit."""
    quota = Driver(user={"tokens_per_day": 100})
    reservation = quota.reserve(100, reservation_id="r")
    quota.restart()
    assert quota.reserve(100, reservation_id="r") == reservation
    assert quota.settle(reservation, actual).allowed
    quota.restart()
    assert quota.settle(reservation, 7).error.status == "NOT_FOUND"
    assert [quota.usage(name) for name in ("tokens_per_day", "requests_per_day", "concurrency")] == [actual, 1, 0]


def test_an_abandoned_reservation_expires() -> None:
    """It lives while it is renewed. Then its concurrency is freed and its estimate is charged."""
    quota = Driver(user={"concurrency": 1})
    reservation = quota.reserve(300, ttl_s=10)
    for _ in range(3):
        quota.now_ms += 9_000
        assert quota.apply(reservation.reservation_id, renew=RenewQuota()).allowed
        quota.restart()
    quota.now_ms += 10_000
    assert quota.spend(0)
    assert not quota.settle(reservation, 1).allowed
    assert (quota.usage("tokens_per_day"), quota.describe().open_reservations) == (300, 0)


def test_budgets_reset_with_the_day_and_month() -> None:
    """A clock that goes back across midnight does not grant a second budget."""
    quota = Driver(user={"tokens_per_day": 100, "tokens_per_month": 150})
    assert quota.spend(100)
    assert quota.reserve(1).throttle_delay_ms == DAY_MS // 2
    assert quota.reserve(60).throttle_delay_ms == DAY_MS * 3 // 2
    quota.now_ms += DAY_MS // 2
    assert (quota.spend(60), quota.spend(50)) == (False, True)
    quota.now_ms += DAY_MS
    assert quota.spend(100)
    for step_ms in (-1_000, 2_000):
        quota.now_ms += step_ms
        assert (quota.spend(0), quota.spend(1)) == (True, False)


def test_only_system_work_gets_the_reserve() -> None:
    """Users who exhaust an instance leave the reserve, minute after minute, and do not affect another instance."""
    quota = Driver(instance={"tokens_per_min": 1000}, reserve={"tokens_per_min": 100})
    for _ in range(2):
        assert sum(quota.spend(50, f"user{n}", instance="w1") for n in range(20)) == 18
        assert sum(quota.spend(50, "", instance="w1") for _ in range(20)) == 2
        assert quota.spend(900, instance="w2")
        quota.now_ms += 60_000


@pytest.mark.parametrize("seed", range(3))
def test_no_interval_exceeds_the_rate_and_burst(seed: int) -> None:
    """Reservations, slices, late settlements and failovers in any order respect the token bucket."""
    quota, rng = Driver(cluster={"tokens_per_min": 600, "tokens_burst": 100}), Random(seed)
    held: list[QuotaDecision] = []
    level = total = 0.0
    for _ in range(500):
        quota.now_ms += (step_ms := rng.choice((0, 0, 100, 2_000)))
        level = max(0, level - step_ms / 100)
        if rng.random() < 0.1:
            quota.restart()
        if held and rng.random() < 0.5:
            reservation = held.pop(rng.randrange(len(held)))
            used = rng.choice((0, 1)) * reservation.held["tokens"]
            assert quota.settle(reservation, used).allowed
            level, total = level + used, total + used
            assert level <= 100.001
        elif (decision := quota.reserve(rng.uniform(0, 100), is_slice=rng.random() < 0.5, ttl_s=3600)).allowed:
            held.append(decision)
    assert total > 1_000


def test_accounts_stay_out_of_memory_and_are_swept() -> None:
    """The top users are exact without a scan, and rows disappear once their month has ended."""
    quota = Driver()
    for tokens in Random(1).sample(range(1, 301), 300):
        quota.spend(tokens, f"a/{tokens}")
    assert not any(type(each) is Account and each.subject.name.startswith("a/") for each in gc.get_objects())
    quota.restart()
    quota.spend(1_000, "a/1")
    assert [each.name for each in quota.describe(top=3).accounts] == ["a/1", "a/300", "a/299"]
    for accounts in (301, 0):
        quota.now_ms += DAY_MS
        quota.begin()
        quota.ledger.sweep(item for item in quota.rows.items() if item[0].startswith(ACCOUNTS))
        quota.commit()
        assert (len(quota.rows), len(quota.describe(top=3).accounts)) == (accounts + TOP_USERS_MAX, 0)


def test_an_attempt_takes_over_from_earlier_ones() -> None:
    """It frees their holds on every instance, also after a failover. Their late settlements still count."""
    quota = Driver(user={"tasks": 1, "concurrency": 1}, instance={"tasks": 1})

    def allocate(task_id: str, at_ms: int, instance: str, user: str = "ann") -> bool:
        return quota.reserve(
            0, user, hold={"tasks": 1}, task_id=task_id, claimed_unix_ms=at_ms, instance=instance
        ).allowed

    assert allocate("t", 1, "w1")
    call = quota.reserve(100, task_id="t", claimed_unix_ms=1, task="chat", usage={"input_tokens": 7})
    quota.restart()
    assert not allocate("other", 2, "w2")
    assert allocate("t", 2, "w2")
    assert not allocate("t", 1, "w1")
    assert allocate("bobs", 3, "w1", "bob")
    assert (quota.usage("concurrency"), quota.usage("tokens_per_day")) == (0, 7)
    quota.apply(call.reservation_id, settle={"usage": {"input_tokens": 9}})
    assert quota.usage("tokens_per_day") == 9
