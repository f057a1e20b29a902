"""Money and the usage history in the ledger."""

from __future__ import annotations

from dataclasses import replace
from datetime import date
from typing import Any

import pytest

from coordinator.api.v1.quota_pb2 import GetUsageHistoryRequest, ModelUsage, QuotaDecision, RenewQuota, SettleQuota
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.usage import Usage
from coordinator.fleet.quotas.usage import ERASED_USER, UsageTotal
from tests.unit.worker_agent.tasks.quotas.test_ledger import Driver
from worker_agent.tasks.quotas import history
from worker_agent.tasks.quotas.history import DAY_MS
from worker_agent.tasks.quotas.ledger import LATE_SETTLEMENT_MS
from worker_agent.tasks.quotas.reservations import OPEN

PROMPT = Usage(7, cost_usd=0.07, is_estimate=True)
USED = Usage(6, 2, 10, 0.16)


def start(quota: Driver, user: str = "ann", usage: Usage = PROMPT, usd: float = 0.5) -> QuotaDecision:
    hold = {"tokens": 16_007, "usd": usd}
    return quota.reserve(0, user, hold=hold, usage=usage.to_proto(), task="chat", model="acme/1")


def finish(quota: Driver, call: QuotaDecision, usage: Usage = USED) -> QuotaDecision:
    return quota.apply(call.reservation_id, settle=SettleQuota(usage=usage.to_proto()))


def select(quota: Driver, **query: Any) -> list[tuple[str, bytes]]:
    prefixes = history.plan(GetUsageHistoryRequest(**query), history.day_of(quota.now_ms))
    return [(key, row) for key, row in quota.rows.items() if key.startswith(tuple(prefixes))]


def tokens(quota: Driver, by: str = "user", **query: Any) -> dict[str, tuple[float, float]]:
    """Return the calls and tokens of each group."""
    (sums := history.Sums([by])).add(select(quota, by=[by], **query))
    return {
        getattr(each, by): (each.usage.calls, each.usage.input_tokens + each.usage.output_tokens)
        for each in sums.groups()
    }


def test_an_expired_call_is_charged_its_last_report_until_it_is_settled() -> None:
    """The call counts once, through failovers, a late settlement and a repeat of that."""
    quota = Driver()
    call = start(quota)
    quota.apply(call.reservation_id, renew=RenewQuota(usage=replace(PROMPT, output_tokens=4).to_proto()))
    quota.restart()
    quota.now_ms += 61_000
    assert (quota.usage("tokens_per_day"), quota.describe().open_reservations) == (11, 0)
    assert tokens(quota) == {"ann": (1, 11)}
    quota.restart()
    assert [finish(quota, call).allowed for _ in range(2)] == [True, False]
    assert (quota.usage("tokens_per_day"), round(quota.usage("usd_per_day"), 9)) == (16, 0.16)
    assert tokens(quota, "model") == {"acme/1": (1, 16)}


def test_the_call_of_a_dead_worker_is_charged_once_and_forgotten() -> None:
    """The wait for a late settlement ends without another charge."""
    quota = Driver()
    start(quota)
    for _ in range(2):
        quota.now_ms += LATE_SETTLEMENT_MS
        assert (quota.usage("tokens_per_day"), tokens(quota)) == (7, {"ann": (1, 7)})
    assert not any(key.startswith(OPEN) for key in quota.rows)


def test_a_budget_in_money() -> None:
    """It counts open calls and the smallest amounts, and refuses a call without a price."""
    quota = Driver(cluster={"usd_per_day": 0.55})
    call = start(quota)
    assert start(quota, "bob").limit_name == "usd_per_day"
    finish(quota, call, Usage(1, cost_usd=2e-8))
    assert quota.usage("usd_per_day") == 2e-8
    assert "'acme/1' is unknown" in start(quota, usage=Usage(7, cost_usd=None), usd=0).error.message
    finish(quota, start(quota), Usage(7, cost_usd=None))
    assert not start(quota).allowed


def test_a_year_of_history() -> None:
    """Days outlast their month, monthly sums agree with them, and only rows older than a year expire."""
    quota = Driver()
    for day in range(0, 400, 10):  # From 30 December 2030 to 24 January 2032.
        finish(quota, start(quota, "a/b" if day % 20 else "a"))
        quota.now_ms += 10 * DAY_MS
    assert tokens(quota) == {"a": (18, 288), "a/b": (18, 288)}  # It is February, so January 2031 has gone.
    assert len(tokens(quota, "day")) == 36
    period = {"since": "2031-03-11", "until": "2031-05-09"}
    assert tokens(quota, **period) == {"a": (3, 48), "a/b": (3, 48)}
    assert tokens(quota, "task", user="a", **period) == {"chat": (3, 48)}
    keys = [key for key in quota.rows if key.startswith(history.FAMILIES)]
    assert {key.split("/")[2][:7] for key in history.expired_keys(keys, date(2032, 2, 3))} == {"2030-12", "2031-01"}


def test_erasing_keeps_the_totals() -> None:
    """No row of the history names the user afterwards, even for a call that was still open."""
    quota = Driver()
    for user in ("ann", "bob"):
        finish(quota, start(quota, user))
    call = start(quota)
    quota.begin()
    quota.ledger.anonymize("ann")
    quota.ledger.history.anonymize(select(quota, user="ann"))
    quota.commit()
    finish(quota, call)
    assert (tokens(quota), tokens(quota, "task")) == ({"bob": (1, 16), ERASED_USER: (2, 32)}, {"chat": (3, 48)})
    assert not [key for key in quota.rows if key.startswith(history.FAMILIES) and "ann" in key]


@pytest.mark.parametrize("query", [{"by": ["pool"]}, {"since": "May"}, {"since": "2030-02-01", "until": "2030-01-01"}])
def test_invalid_queries(query: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest):
        select(Driver(), **query)


MILLION = {"usd": 1e6}
NO_CALL = ModelUsage(cost_usd=1e6)
FALSE_CHARGES: dict[str, tuple[dict[str, Any], SettleQuota | None]] = {
    "spent at once": ({"spend": MILLION}, None),
    "held until it expires": ({"hold": MILLION}, None),
    "settled without a call": ({}, SettleQuota(used=MILLION)),
    "a call that is settled without usage": ({"usage": PROMPT.to_proto()}, SettleQuota(used=MILLION)),
    "usage that counts no call": ({"usage": PROMPT.to_proto()}, SettleQuota(usage=NO_CALL)),
    "an estimate that counts no call": ({"usage": NO_CALL}, None),
    "a call without a price": (
        {"hold": MILLION, "usage": PROMPT.to_proto()},
        SettleQuota(usage=Usage(5, cost_usd=None).to_proto()),
    ),
}


@pytest.mark.parametrize("way", FALSE_CHARGES)
def test_the_history_shows_whoever_was_charged(way: str) -> None:
    """A stolen instance can send any of these, and the guide tells the operator to look in the history."""
    quota = Driver()
    fields, settlement = FALSE_CHARGES[way]
    reservation = quota.reserve(0, is_sent=True, **fields)
    if settlement:
        assert quota.apply(reservation.reservation_id, settle=settlement).allowed
    quota.now_ms += 61_000
    assert quota.usage("usd_per_day") == 1e6

    sums = history.Sums(["user"])
    sums.add(select(quota, by=["user"]))
    assert {each.user: UsageTotal.of([each.usage]).cost_usd for each in sums.groups()} == {"ann": 1e6}
