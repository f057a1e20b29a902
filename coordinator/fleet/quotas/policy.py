"""Derive effective limits and task allocations from the profile, the rules and the tiers. Pure.

Later layers override earlier ones: the profile, the scope's rule, the tier multiplier (for users), and the rule for one
user or instance. A layer that sets a rate without a burst sets the burst to one minute of that rate. A layer
that sets a budget replaces the built-in one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from coordinator.api.v1.quota_types_pb2 import QuotaRule
from coordinator.common.model.keys import STRANGERS_USER, SYSTEM_USER
from coordinator.fleet.quotas.model import (
    BUDGETS,
    CONSUMABLES,
    MEASURED,
    OTHER_USD_PER_DAY,
    TASK_RESOURCES,
    UNCACHED_BUDGETS,
    UNPRICED_PER_DAY,
    USD_PER_DAY,
    USER_RATES,
    format_amount,
)

Amounts = Mapping[str, float]

SCOPES = ("user", "no-user", "instance", "reserve", "cluster", "task")
TIERS = {"free": 0.5, "basic": 1.0, "premium": 2.0, "enterprise": 4.0}
DEFAULT_TIER = "basic"
PRIORITY_MULTIPLIERS = {"P0": 4.0, "P1": 2.0, "P2": 1.5, "P3": 1.2, "P4": 1.0, "P5": 0.8, "P6": 0.5}


def _row(*values: float) -> dict[str, float]:
    names = ("cpu_cores", "memory_gb", "disk_mb_per_s", "network_mbps", "tokens_per_min", "tokens_burst")
    return dict(zip(names, values, strict=False))


BASE_ALLOCATION = _row(0.5, 1, 25, 25, 100)
_DEFAULT_USER_RATES = {
    # Each call repeats the conversation. With 200,000 tokens, these allow 50 calls at once, then one every 6 s.
    "tokens_per_min": 2_000_000,
    "tokens_burst": 10_000_000,
    "disk_mb_per_s": 20,
    "network_mbps": 20,
    "program_cores": 1,
}
DEFAULT_USD_PER_DAY = 10
# This fits a busy day of a resident OpenClaw. Its prompt of 57 KiB is 15,000 tokens, or 40,000 with a conversation.
# Assume that the provider's cache has expired before each turn, and serves only the turn's later calls:
#   48 heartbeats and a nightly job, of 40,000 each                  1,960,000
#   50 messages, of 40,000 and 10,000 for tool results and replies   2,500,000
#   a tenth of the 40,000 cached tokens of 100 later calls             400,000
#   in all                                                           4,860,000
DEFAULT_UNPRICED_PER_DAY = 5_000_000
_BUILT_IN_BUDGET = {USD_PER_DAY: DEFAULT_USD_PER_DAY, UNPRICED_PER_DAY: DEFAULT_UNPRICED_PER_DAY}
_NO_USER_BUDGET = {name: 10 * amount for name, amount in _BUILT_IN_BUDGET.items()}
_DEFAULT_PROFILE: dict[str, Amounts] = {"user": {**_DEFAULT_USER_RATES, **_BUILT_IN_BUDGET}, "no-user": _NO_USER_BUDGET}
_MONEY_BUDGETS = frozenset({USD_PER_DAY, "usd_per_month"})
_TOKEN_BUDGETS = frozenset({"tokens_per_day", "tokens_per_month", *UNCACHED_BUDGETS})
PROFILES: dict[str, dict[str, Amounts]] = {
    "default": _DEFAULT_PROFILE,
    "dev": _DEFAULT_PROFILE,  # The stored rules of older development clusters name it.
    # Without the bursts, 200 tokens per minute would refuse almost every real prompt permanently.
    "reference": {
        "instance": _row(2, 4, 100, 100, 1_000, 400_000),
        "user": _row(0.4, 0.8, 20, 20, 200, 80_000) | {"program_cores": 0.4},
        "reserve": _row(0.4, 2, 50, 50, 100, 40_000),
    },
    "unlimited": {},
}
_WHOLE_LIMITS = frozenset({"concurrency", "tasks", *(f"{name}_burst" for name in CONSUMABLES)}) - {"usd_burst"}
"""Rounded up after the tier multiplier, because half a call would admit nothing."""


class Subject(NamedTuple):
    """The owner of a rule or an account."""

    scope: str
    name: str = ""

    def __str__(self) -> str:
        if self.scope == "unreserved":
            return f"instance {self.name!r} without its system reserve"
        if self == NO_USER:
            return "the tasks without a user (scope no-user)"
        return f"{self.scope} {self.name!r}" if self.name else f"scope {self.scope}"


CLUSTER = Subject("cluster")
NO_USER = Subject("no-user")
"""All work without a user shares this account."""
NO_USER_VERSION = 3
"""The cluster version from which rules and the ledger's rows may name NO_USER."""


@dataclass(frozen=True, slots=True)
class Rule:
    """An operator's overrides for one subject."""

    subject: Subject
    limits: tuple[tuple[str, float], ...] = ()
    """Sorted by name. Infinity removes an inherited limit."""
    tier: str = ""
    profile: str = ""

    @classmethod
    def from_proto(cls, rule: QuotaRule) -> Rule:
        """Decode a rule."""
        limits = {**rule.limits, **dict.fromkeys(rule.unlimited, math.inf)}
        return cls(Subject(rule.scope, rule.name), tuple(sorted(limits.items())), rule.tier, rule.profile)

    def to_proto(self) -> QuotaRule:
        """Encode the rule."""
        return QuotaRule(
            scope=self.subject.scope,
            name=self.subject.name,
            limits={name: value for name, value in self.limits if value != math.inf},
            unlimited=[name for name, value in self.limits if value == math.inf],
            tier=self.tier,
            profile=self.profile,
        )


_NO_RULE = Rule(CLUSTER)


class QuotaRules:
    """An immutable view of all rules. Its size does not depend on how many users it is asked about."""

    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        self._rules = {rule.subject: rule for rule in rules}
        self.profile = self._rule(CLUSTER).profile or "default"
        inherited = {**PROFILES[self.profile], "task": BASE_ALLOCATION}
        self._scopes = {scope: self._override(inherited.get(scope, {}), Subject(scope)) for scope in SCOPES}
        self._default_tier = self._rule(Subject("user")).tier or DEFAULT_TIER
        self._tiers = {tier: _scale(self._scopes["user"], multiplier) for tier, multiplier in TIERS.items()}
        names = {name for scope, limits in PROFILES[self.profile].items() for name in limits if _admits(scope, name)}
        names.update(name for rule in self._rules.values() for name, _ in rule.limits)
        self._limited = frozenset(map(_resource, names))
        of_instances = (rule for rule in self._rules.values() if rule.subject.scope == "instance")
        self.has_instance_budgets = any(name in BUDGETS for rule in of_instances for name, _ in rule.limits)

    def tier(self, user: str) -> str:
        """Return a user's tier."""
        return self._rule(Subject("user", user)).tier or self._default_tier

    def weight(self, user: str) -> float:
        """Return a user's weight in fair queueing, which depends on the tier."""
        return TIERS[self.tier(user)]

    def limits(self, subject: Subject) -> Amounts:
        """Return a subject's effective limits. Absent ones are unlimited."""
        if subject.scope == "unreserved":
            whole, reserve = self.limits(Subject("instance", subject.name)), self._scopes["reserve"]
            return {name: max(0, round(value - reserve.get(name, 0), 6)) for name, value in whole.items()}
        if subject.scope == "user" and SYSTEM_USER.fullmatch(subject.name):
            if subject.name == STRANGERS_USER:  # What users may spend says nothing about strangers.
                return self._override(_BUILT_IN_BUDGET, subject)
            return {}  # It works for many people, and a stranger could use up what they share.
        inherited = self._tiers[self.tier(subject.name)] if subject.scope == "user" else self._scopes[subject.scope]
        return self._override(inherited, subject) if subject.name else inherited

    def rates_per_s(self, user: str) -> dict[str, float]:
        """Return how much a user may use on each worker, for those resources of `MEASURED` that are limited."""
        limits = self.limits(Subject("user", user)) if user else {}
        return {name: limits[limit] * amount for name, (limit, amount) in MEASURED.items() if limit in limits}

    def subjects(self, user: str | None, instance: str | None) -> list[Subject]:
        """Return the accounts that work is charged to. None is no user or instance; "" means a default one."""
        subjects = [CLUSTER, NO_USER] if user is None else [Subject("user", user), CLUSTER]
        if instance is not None:
            subjects.append(Subject("instance", instance))
            if user is not None and self._scopes["reserve"]:
                subjects.append(Subject("unreserved", instance))
        return subjects

    def is_limited(self, resources: tuple[str, ...], user: str, instance: str) -> bool:
        """Return whether any limit on these resources applies to a user's work on an instance."""
        if self._limited.isdisjoint(resources):
            return False
        subjects = self.subjects(user or None, instance or None)
        return any(
            _resource(name) in resources and _admits(each.scope, name)
            for each in subjects
            for name in self.limits(each)
        )

    def allocate(self, user: str | None, instance: str, priority: str) -> tuple[Amounts, Amounts]:
        """Return what a task of class "P0" to "P6" requests, and what the limits let it have."""
        multiplier = PRIORITY_MULTIPLIERS[priority] * (1 if user is None else self.weight(user))
        requested = _scale({name: self._scopes["task"].get(name, 0) for name in BASE_ALLOCATION}, multiplier)
        caps = [self.limits(subject) for subject in self.subjects(user, instance)]
        # A limit of zero refuses the task. It must not turn into an allocation that always fits.
        granted = {name: min(value, *(cap.get(name) or value for cap in caps)) for name, value in requested.items()}
        return requested, granted

    def task_hold(self, user: str, instance: str, priority: str) -> Amounts:
        """Return the amounts of resources that a task reserves while it runs."""
        granted = {**self.allocate(user or None, instance, priority)[1], "tasks": 1}
        return {name: granted[name] for name in TASK_RESOURCES}

    def _rule(self, subject: Subject) -> Rule:
        return self._rules.get(subject, _NO_RULE)

    def _override(self, inherited: Amounts, subject: Subject) -> Amounts:
        if not (own := dict(self._rule(subject).limits)):
            return inherited
        for resource in CONSUMABLES:
            if (rate := own.get(f"{resource}_per_min")) is not None:
                own.setdefault(f"{resource}_burst", rate if resource == "usd" else rate and max(1, rate))
        limits = _without_replaced_budget(inherited, own) | own
        return {name: value for name, value in limits.items() if value != math.inf}


def has_built_in_budget(limits: Amounts) -> bool:
    """Return whether the `usd_per_day` of some effective limits is the built-in one, and not an operator's."""
    return UNPRICED_PER_DAY in limits


def _without_replaced_budget(inherited: Amounts, own: Amounts) -> dict[str, float]:
    """Return the inherited limits, without those parts of the built-in budget that a rule's own limits replace."""
    limits = dict(inherited)
    sets_money = not _MONEY_BUDGETS.isdisjoint(own)
    sets_tokens = not _TOKEN_BUDGETS.isdisjoint(own)
    if has_built_in_budget(limits) and (sets_money or sets_tokens):
        del limits[UNPRICED_PER_DAY]
        # A budget in tokens alone would leave SMS and phone calls without any bound.
        limits[OTHER_USD_PER_DAY] = limits.pop(USD_PER_DAY)
    if sets_money:
        limits.pop(OTHER_USD_PER_DAY, None)
    return limits


def describe_user_budget(limits: Amounts) -> str:
    """Say what each user may spend, and how to change that, given the limits of scope `user`."""
    budgets = [f"{name}={format_amount(limits[name])}" for name in BUDGETS if name in limits]
    if not budgets:
        return "users have no daily or monthly budget; to set one, see `clusterctl quota set --help`"
    return f"each user has {' and '.join(budgets)}; to change that, see `clusterctl quota set --help`"


def _scale(amounts: Amounts, multiplier: float) -> Amounts:
    return {
        name: math.ceil(value * multiplier) if name in _WHOLE_LIMITS else round(value * multiplier, 6)
        for name, value in amounts.items()
    }


def _admits(scope: str, limit_name: str) -> bool:
    """Return whether a limit is checked at admission. A user's `USER_RATES` are not: they throttle running tasks."""
    return scope != "user" or limit_name not in USER_RATES


def _resource(limit_name: str) -> str:
    if limit_name in UNCACHED_BUDGETS:
        return "tokens"
    return prefix if (prefix := limit_name.partition("_")[0]) in CONSUMABLES else limit_name
