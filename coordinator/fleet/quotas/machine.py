"""The replicated table of quota rules and its command."""

from __future__ import annotations

from coordinator.api.v1.quota_types_pb2 import QuotaRule, SetQuota
from coordinator.common.model import check_key
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.state import RowChanged
from coordinator.core.machine.table import Table
from coordinator.fleet.quotas.model import CONSUMABLES, LIMITS, check_amounts, check_choice, format_amount
from coordinator.fleet.quotas.policy import BASE_ALLOCATION, PROFILES, SCOPES, TIERS, QuotaRules, Rule, Subject

RULES_MAX = 10_000
"""Every instance holds the whole table."""


class RuleChanged(RowChanged[Rule]):
    """A quota rule was created, changed or deleted."""


RULES: Table[Subject, Rule] = Table(
    "quota_rules", lambda rule: rule.subject, Rule.to_proto, Rule.from_proto, RuleChanged
)


def set_quota(draft: Draft, command: SetQuota) -> None:
    """Merge a change into a rule. A rule that overrides nothing is deleted."""
    try:
        check_rule(command.rule)
    except InvalidRequest as error:
        raise Refused(RefusalReason.INVALID, str(error)) from None
    change, rules = Rule.from_proto(command.rule), RULES.of(draft)
    subject, empty = change.subject, Rule(change.subject)
    before = empty if command.reset else rules.get(subject, empty)
    limits = tuple(sorted(dict(before.limits + change.limits).items()))
    rule = Rule(subject, limits, change.tier or before.tier, change.profile or before.profile)
    if rule == empty:
        RULES.delete(draft, subject)
    elif subject.name and subject not in rules and len(rules) >= RULES_MAX:
        advice = "remove unused ones with `clusterctl quota set --defaults`"
        raise Refused(RefusalReason.PRECONDITION, f"the limit of {RULES_MAX} quota rules is reached; {advice}")
    else:
        RULES.put(draft, rule)
    _check_effective_limits(draft, subject)
    parts = [rule.profile, rule.tier, *(f"{name}={value:g}" for name, value in limits)]
    summary = " ".join(filter(None, parts)) or "the defaults"
    draft.record("quota", subject.name or subject.scope, f"quota of {subject} set to {summary}")


def check_rule(rule: QuotaRule) -> None:
    """Raise InvalidRequest if a rule is malformed."""
    check_choice("scope", rule.scope, SCOPES)
    if rule.name:
        check_key(rule.name, "name")
        if rule.scope not in ("user", "instance"):
            raise InvalidRequest(f"scope {rule.scope} takes no name, got {rule.name!r}; write limits as LIMIT=VALUE")
    names = BASE_ALLOCATION if rule.scope == "task" else LIMITS
    check_amounts({**dict.fromkeys(rule.unlimited, 0), **rule.limits}, names, "limit")
    if "program_cores" in rule.limits and rule.scope != "user":
        raise InvalidRequest(f"scope {rule.scope} has no program_cores; use scope user, or the limit cpu_cores")
    for field, scope, choices in (("tier", "user", TIERS), ("profile", "cluster", PROFILES)):
        if value := getattr(rule, field):
            check_choice(field, value, choices)
            if rule.scope != scope:
                raise InvalidRequest(f"scope {rule.scope} has no {field}; use scope {scope}")


def _check_effective_limits(draft: Draft, subject: Subject) -> None:
    """Refuse limits that would have no effect, or would leave an instance nothing for its users."""
    rules = RULES.of(draft)
    policy = QuotaRules(rules[each] for each in (subject, *map(Subject, SCOPES)) if each in rules)
    limits, own = policy.limits(subject), dict(rules.get(subject, Rule(subject)).limits)
    for name in CONSUMABLES:
        if f"{name}_burst" in limits and f"{name}_per_min" not in {**limits, **own}:
            raise Refused(RefusalReason.INVALID, f"{name}_burst has no effect without a rate; set {name}_per_min too")
    whole = policy.limits(subject if subject.scope == "instance" else Subject("instance"))
    for name, reserve in sorted(policy.limits(Subject("reserve")).items()):
        if name in whole and reserve and reserve >= whole[name]:
            raise Refused(
                RefusalReason.INVALID,
                f"{name} is {format_amount(whole[name])} per instance, but {format_amount(reserve)} is reserved; "
                "lower the reserve or raise the instance's limit",
            )


PART = MachinePart(handlers={1: {"set_quota": set_quota}}, tables=[RULES])
