"""Rules, tiers and allocations."""

import math
from typing import Any

import pytest

from coordinator.api.v1.quota_types_pb2 import QuotaRule, SetQuota
from coordinator.common.model import WallMs
from coordinator.common.model.errors import Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.machine.state import State
from coordinator.fleet.quotas.machine import RULES, set_quota
from coordinator.fleet.quotas.model import TASK_RESOURCES
from coordinator.fleet.quotas.policy import QuotaRules, Rule, Subject, describe_user_budget


def change(draft: Draft, scope: str = "user", reset: bool = False, **fields: Any) -> QuotaRules:
    set_quota(draft, SetQuota(rule=QuotaRule(scope=scope, **fields), reset=reset))
    return QuotaRules(RULES.of(draft).values())


@pytest.fixture
def draft() -> Draft:
    draft = Draft(State(), 1, WallMs(1_000), "")
    change(draft, "cluster", profile="reference")
    return draft


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("cpu_cores", [2, 0.4, 0.4, 1.6]),
        ("memory_gb", [4, 0.8, 2, 2]),
        ("disk_mb_per_s", [100, 20, 50, 50]),
        ("network_mbps", [100, 20, 50, 50]),
        ("tokens_per_min", [1000, 200, 100, 900]),
    ],
)
def test_the_reference_profile(draft: Draft, name: str, values: list[float]) -> None:
    """Each resource has a limit per instance and per user, and a reserve."""
    scopes = ("instance", "user", "reserve", "unreserved")
    assert [change(draft).limits(Subject(scope))[name] for scope in scopes] == values


@pytest.mark.parametrize(("tier", "by_tier"), [("free", 0.5), ("basic", 1), ("premium", 2), ("enterprise", 4)])
def test_allocations_are_multiplied_and_capped(draft: Draft, tier: str, by_tier: float) -> None:
    """A request follows the class and tier. The grant fits the user's limit and the instance."""
    policy = change(draft, name="ann", tier=tier)
    for number, by_class in enumerate((4, 2, 1.5, 1.2, 1, 0.8, 0.5)):
        requested, granted = policy.allocate("ann", "w1", f"P{number}")
        for name, base, user, room in (
            ("cpu_cores", 0.5, 0.4, 1.6),
            ("memory_gb", 1, 0.8, 2),
            ("tokens_per_min", 100, 200, 900),
        ):
            assert requested[name] == pytest.approx(base * by_class * by_tier)
            assert granted[name] == pytest.approx(min(requested[name], user * by_tier, room))


def test_rules_merge_and_survive_a_snapshot(draft: Draft) -> None:
    """A user's own limit is not multiplied, half a call rounds up, and a reset removes the rule."""
    change(draft, "cluster", reset=True)
    change(draft, limits={"concurrency": 1, "tokens_per_day": 100})
    change(draft, name="ann", tier="free", unlimited=["tokens_per_min"])
    policy = change(draft, name="ann", limits={"tasks": 6})
    rates = {"disk_mb_per_s": 10, "network_mbps": 10, "program_cores": 0.5}
    budgets = {"tokens_per_day": 50, "other_usd_per_day": 5}
    assert policy.limits(Subject("user", "ann")) == {"concurrency": 1, "tasks": 6, **budgets, **rates}
    assert [policy.is_limited(TASK_RESOURCES, user, "w1") for user in ("ann", "bob", "")] == [True, False, False]
    assert RULES.of(decode_snapshot(encode_snapshot(draft.finish()))) == RULES.of(draft)
    change(draft, name="ann", reset=True)
    assert list(RULES.of(draft)) == [Subject("user")]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"tier": "gold"}, "unknown tier 'gold'; use one of free"),
        ({"scope": "team"}, "unknown scope"),
        ({"scope": "cluster", "profile": "x"}, "unknown profile"),
        ({"scope": "cluster", "tier": "free"}, "has no tier"),
        ({"scope": "cluster", "name": "ann"}, "takes no name"),
        ({"unlimited": ["tokens"]}, "unknown limit"),
        *(({"limits": {"tasks": bad}}, "invalid amount") for bad in (-1, math.nan, math.inf)),
        ({"limits": {"requests_burst": 5}}, "set requests_per_min too"),
        ({"scope": "instance", "limits": {"memory_gb": 2}}, "2 is reserved"),
    ],
)
def test_a_bad_rule_is_refused(draft: Draft, fields: dict[str, Any], message: str) -> None:
    """The refusal says what is wrong."""
    with pytest.raises(Refused, match=message):
        change(draft, **fields)


def test_the_budget_that_is_shown_at_start_follows_the_rules(draft: Draft) -> None:
    """The default profile has one, `dev` has none, and an operator's own are named."""

    def shown(policy: QuotaRules) -> str:
        return describe_user_budget(policy.limits(Subject("user")))

    assert "usd_per_day=10 and unpriced_tokens_per_day=5,000,000;" in shown(QuotaRules())
    assert "no daily or monthly budget" in shown(change(draft, "cluster", profile="unlimited"))
    assert "each user has usd_per_month=20;" in shown(change(draft, limits={"usd_per_month": 20}))


def test_a_cluster_with_the_profile_dev_has_the_default_budgets() -> None:
    policy = QuotaRules([Rule(Subject("cluster"), profile="dev")])
    assert [policy.limits(each)["usd_per_day"] for each in (Subject("user", "ann"), Subject("no-user"))] == [10, 100]
