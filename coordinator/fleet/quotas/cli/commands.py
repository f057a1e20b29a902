"""clusterctl quota: show and change limits, correct balances, and find the heaviest users."""

from __future__ import annotations

import click

from coordinator.api.records import (
    GetQuotaUsageResponse,
    QuotaAccount,
    QuotaAllocation,
    QuotaRule,
    ResetQuotaBalanceResponse,
)
from coordinator.common.console.output import join_lines, join_sections
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.table import Column, table
from coordinator.fleet.quotas.cli.usage import usage
from coordinator.fleet.quotas.client import QuotasClient
from coordinator.fleet.quotas.model import (
    BALANCE_SCOPES,
    LIMITS,
    MEASURED,
    RANKED,
    SHOWN,
    SINGLE_SCOPES,
    TOP_USERS_MAX,
    format_amount,
    has_counter,
)
from coordinator.fleet.quotas.policy import BASE_ALLOCATION, PROFILES, SCOPES, TIERS

USAGE_COLUMNS = (Column("SCOPE"), Column("LIMIT"), Column("USED", right=True), Column("ALLOWED", right=True))
CORRECTION_COLUMNS = (Column("SCOPE"), Column("COUNTER"), Column("BEFORE", right=True), Column("AFTER", right=True))
RULE_COLUMNS = (Column("SCOPE"), Column("NAME"), Column("SETTINGS", wrap=True))
_MODEL_COUNTERS = {
    "Tokens today": "tokens_per_day",
    "USD today": "usd_per_day",
    "USD this month": "usd_per_month",
    "Requests today": "requests_per_day",
    "Open calls": "concurrency",
}
_MEASURED_COUNTERS = {
    "Disk today (MB)": "disk_mb_per_day",
    "Network today (MB)": "network_mb_per_day",
    "Program CPU today (s)": "program_cpu_s_per_day",
}
TOP_COUNTERS = {"tokens": _MODEL_COUNTERS, "usd": _MODEL_COUNTERS, **dict.fromkeys(MEASURED, _MEASURED_COUNTERS)}
"""The columns of each ranking."""


@click.group(cls=Group, commands=[usage])
def quota() -> None:
    """Show or change quotas, and see who uses tokens and money."""


@quota.command()
@click.argument("user", default="")
@click.option("--instance", metavar="NODE", default="", help="Include this worker's usage.")
@pass_session
def show(session: Session, user: str, instance: str) -> None:
    """Show the limits and usage of the cluster, and of USER or else of the tasks without a user.

    \b
    Examples:
      clusterctl quota show
      clusterctl quota show ann --instance w1
    """
    response = session.client(QuotasClient).usage(user, instance)
    session.show(response, lambda: _describe(response, with_allocations=bool(user)))


@quota.command()
@pass_session
def rules(session: Session) -> None:
    """List what `quota set` has changed.

    \b
    Examples:
      clusterctl quota rules
    """
    policy = session.client(QuotasClient).policy()
    rows = [[rule.scope, rule.name or "-", rule_settings(rule)] for rule in policy.rules]
    session.show(policy, lambda: table(RULE_COLUMNS, rows) if rows else "No rules. See `clusterctl quota set`.")


@quota.command("set")
@click.argument("scope", type=click.Choice(SCOPES), metavar="SCOPE")
@click.argument("arguments", nargs=-1, metavar="[NAME] [LIMIT=VALUE]...")
@click.option("--tier", type=click.Choice(list(TIERS)), help="Multiply user limits by 0.5, 1, 2 or 4.")
@click.option("--profile", type=click.Choice(list(PROFILES)), help="The limits that rules start from.")
@click.option("--defaults", is_flag=True, help="First discard what was set for SCOPE, or for NAME in it.")
@pass_session
def set_quota(
    session: Session, scope: str, arguments: tuple[str, ...], *, tier: str | None, profile: str | None, defaults: bool
) -> None:
    """Change limits, a user's tier or the cluster's profile.

    A daily or monthly budget for users replaces the built-in one of $10 a day. So does one for no-user, whose
    built-in budget is $100 a day.

    \b
    Scopes:
      user      each user, or the user NAME
      no-user   all tasks without a user together
      instance  each instance, or the worker NAME
      reserve   the part of each instance that is kept for tasks without a user
      cluster   all work together
      task      the base allocation of one task

    \b
    Limits (VALUE is a number or "unlimited"):
      tokens_per_min, tokens_burst, tokens_per_day, tokens_per_month,
      the same four for usd (money), requests (model calls) and submissions,
      uncached_tokens_per_day, uncached_tokens_per_month,
      concurrency, tasks, cpu_cores, memory_gb, disk_mb_per_s, network_mbps,
      program_cores

    \b
    Examples:
      clusterctl quota set user usd_per_day=2 concurrency=4
      clusterctl quota set no-user usd_per_day=500
      clusterctl quota set cluster usd_per_month=5000
      clusterctl quota set user ann --tier premium
      clusterctl quota set user ann --defaults
      clusterctl quota set cluster --profile reference
    """
    name, assignments = _split_name(arguments)
    limits = dict(map(_parse_limit, assignments))
    if not (limits or tier or profile or defaults):
        raise click.UsageError("nothing to change; give LIMIT=VALUE, --tier, --profile or --defaults")
    quotas = session.client(QuotasClient)
    quotas.set(scope, name, limits=limits, tier=tier or "", profile=profile or "", reset=defaults)
    session.show({}, lambda: f"Quota of {scope_label(scope, name)} updated.")


@quota.command()
@click.argument("scope", type=click.Choice(BALANCE_SCOPES), metavar="SCOPE")
@click.argument("arguments", nargs=-1, metavar="[NAME] [BUDGET=AMOUNT]...")
@pass_session
def reset(session: Session, scope: str, arguments: tuple[str, ...]) -> None:
    """Correct wrong charges: set what a user, an instance or the cluster has used.

    Every counter becomes zero, except the daily and monthly budgets that you give an amount. The cluster's balance
    changes by as much as a user's, so reset users first. Limits and `quota usage` stay as they are.
    To allow more, use `quota set` instead. To undo that, use `quota set --defaults`.

    \b
    Examples:
      clusterctl quota reset user ann
      clusterctl quota reset cluster usd_per_month=1200 usd_per_day=40
    """
    name, assignments = _split_name(arguments)
    if scope not in SINGLE_SCOPES and not name:
        raise click.UsageError(f"name the {scope} to reset; to discard limits, use `quota set {scope} --defaults`")
    amounts = dict(map(_parse_amount, assignments))
    if scope == "cluster" and not amounts:
        raise click.UsageError("state what the cluster has really used, such as usd_per_month=1200 or usd_per_month=0")
    response = session.client(QuotasClient).reset_balance(scope, name, amounts=amounts)
    session.show(response, lambda: _describe_reset(response, scope_label(scope, name)))


@quota.command()
@click.option("--limit", type=click.IntRange(1, TOP_USERS_MAX), default=20, show_default=True, help="Users to list.")
@click.option("--by", type=click.Choice(RANKED), default="tokens", show_default=True, help="The resource.")
@pass_session
def top(session: Session, limit: int, by: str) -> None:
    """List the users who have used the most today (UTC).

    \b
    Examples:
      clusterctl quota top --by usd --limit 5
      clusterctl quota top --by network_mb
    """
    response, counters = session.client(QuotasClient).top(limit, by=by), TOP_COUNTERS[by]
    columns = [Column("USER"), Column("TIER"), *(Column(title.upper(), right=True) for title in counters)]
    rows = [
        [account.name, account.tier, *(format_amount(account.usage.get(name, 0)) for name in counters.values())]
        for account in response.accounts
    ]
    session.show(response, lambda: table(columns, rows) if rows else f"No user has used {by} today.")


def _split_name(arguments: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
    """Return the leading name, or "" if there is none, and the other arguments."""
    if not arguments or "=" in arguments[0].rstrip("="):  # A base64 name may end with "=".
        return "", arguments
    name = arguments[0]
    # An unset variable of a script must not change the limits of everyone.
    if not name or name.rstrip("=") in LIMITS:
        raise click.UsageError(f"{name!r} is not a name or a limit; use NAME or LIMIT=VALUE")
    return name, arguments[1:]


def _parse_amount(argument: str) -> tuple[str, float]:
    name, _, value = argument.partition("=")
    try:
        return name, float(value)
    except ValueError:
        raise click.UsageError(f"invalid amount {argument!r}; use BUDGET=NUMBER, such as usd_per_month=12") from None


def _parse_limit(argument: str) -> tuple[str, float | None]:
    name, _, value = argument.partition("=")
    try:
        return name, None if value == "unlimited" else float(value)
    except ValueError:
        raise click.UsageError(f"invalid limit {argument!r}; use LIMIT=NUMBER or LIMIT=unlimited") from None


def scope_label(scope: str, name: str) -> str:
    """Name the subject of a rule or an account, such as "user ann" or "each user"."""
    return f"{scope} {name}" if name else f"each {scope}" if scope in ("user", "instance", "task") else scope


def rule_settings(rule: QuotaRule) -> str:
    """Format a rule as NAME=VALUE pairs."""
    settings = {"profile": rule.profile, "tier": rule.tier, **dict.fromkeys(rule.unlimited, "unlimited")}
    settings |= {name: f"{value:.15g}" for name, value in sorted(rule.limits.items())}
    return " ".join(f"{name}={value}" for name, value in settings.items() if value)


def _describe(response: GetQuotaUsageResponse, with_allocations: bool) -> str:
    rows = [row for account in response.accounts for row in _usage_rows(account)]
    blocks = [
        f"Profile: {response.profile}. Tier: {response.accounts[0].tier}. "
        f"Open reservations in the cluster: {response.open_reservations}.",
        table(USAGE_COLUMNS, rows) if rows else "No limits and no usage.",
    ]
    if with_allocations:
        columns = [Column("CLASS"), *(Column(name.upper(), right=True) for name in BASE_ALLOCATION)]
        allocations = table(columns, [_allocation_row(each) for each in response.allocations])
        blocks.append(join_lines("Allocation per task (granted/requested):", allocations))
    return join_sections(*blocks)


def _describe_reset(response: ResetQuotaBalanceResponse, label: str) -> str:
    rows = [
        [scope_label(each.scope, each.name), each.counter, format_amount(each.before), format_amount(each.after)]
        for each in response.corrections
    ]
    return join_lines(
        table(CORRECTION_COLUMNS, rows) if rows else f"No counter of {label} has changed.",
        f"Open reservations released: {response.released_reservations}.",
    )


def _usage_rows(account: QuotaAccount) -> list[list[str]]:
    has_usage = bool(account.name) or account.scope in SINGLE_SCOPES
    return [
        [
            scope_label(account.scope, account.name),
            name,
            format_amount(account.usage.get(name, 0)) if has_usage and has_counter(account.scope, name) else "-",
            format_amount(account.limits[name]) if name in account.limits else "unlimited",
        ]
        for name in SHOWN
        if name in account.limits or name in account.usage
    ]


def _allocation_row(allocation: QuotaAllocation) -> list[str]:
    pairs = ((allocation.granted[name], allocation.requested[name]) for name in BASE_ALLOCATION)
    return [allocation.priority, *("/".join(map(format_amount, pair)) for pair in pairs)]
