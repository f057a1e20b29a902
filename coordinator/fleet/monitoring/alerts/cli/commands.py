"""clusterctl alerts: inspect and silence alerts, and manage their rules."""

from __future__ import annotations

from pathlib import Path

import click

from coordinator.api.conversion import to_proto
from coordinator.api.records import ListAlertsResponse
from coordinator.common.console.formatting import age, ahead, duration
from coordinator.common.console.output import echo, join_lines, join_sections, json_text, yaml_text
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.console.times import parse_duration_s
from coordinator.fleet.monitoring.alerts.cli.rule_file import load_rules, to_entry
from coordinator.fleet.monitoring.alerts.client import AlertsClient
from coordinator.fleet.monitoring.alerts.grafana import dashboard
from coordinator.fleet.monitoring.alerts.prometheus import rule_groups
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN

ALERT_COLUMNS = (*map(Column, ("RULE", "SUBJECT", "SEVERITY", "STATE", "AGE")), Column("DETAILS", wrap=True))
SILENCE_COLUMNS = (*map(Column, ("SILENCE", "RULE", "SUBJECT", "EXPIRES")), Column("COMMENT", wrap=True))
CHANNEL_COLUMNS = (Column("CHANNEL"), Column("QUEUED", right=True), Column("ERROR", wrap=True))
RULE_COLUMNS = (
    *map(Column, ("NAME", "SEVERITY", "SCOPE", "FOR")),
    Column("CONDITION", wrap=True),
    Column("CHANNELS", wrap=True),
)


@click.group(cls=Group)
def alerts() -> None:
    """List and silence alerts, and manage their rules."""


@alerts.command("list")
@pass_session
def list_alerts(session: Session) -> None:
    """List alerts, silences and channels.

    \b
    Examples:
      clusterctl alerts list
    """
    response = session.client(AlertsClient).list()
    session.show(response, lambda: _format_list(response, now_unix_ms()))


def _format_list(response: ListAlertsResponse, now_ms: int) -> str:
    rows = []
    for view in response.alerts:
        alert = view.alert
        details = "no data" if alert.no_data_since_unix_ms else alert.values
        details = f"{alert.cause}; {details}" if alert.cause else details
        details += view.muted_by and f"; muted by {view.muted_by}"
        rows.append([alert.rule, alert.subject, view.severity, view.state, age(alert.since_unix_ms, now_ms), details])
    silences = [
        [each.id, each.rule, each.subject, ahead(each.expires_unix_ms, now_ms), each.comment]
        for each in response.silences
    ]
    channels = [[channel.name, str(channel.queued), channel.error or "-"] for channel in response.channels]
    sections = (
        table(ALERT_COLUMNS, rows) if rows else "No alerts.",
        table(SILENCE_COLUMNS, silences) if silences else "",
        table(CHANNEL_COLUMNS, channels) if channels else "No channel is configured; see [alerts] in cluster.toml.",
    )
    return join_sections(*sections)


@alerts.command()
@pass_session
def rules(session: Session) -> None:
    """List the rules.

    The YAML and JSON output is valid input for `alerts apply`.

    \b
    Examples:
      clusterctl alerts rules -o yaml > alerts.yaml
    """
    found = session.client(AlertsClient).rules()
    rows = [
        [
            rule.name,
            "disabled" if rule.disabled else rule.severity,
            rule.scope,
            to_entry(rule)["duration"],
            rule.condition,
            ", ".join(rule.channels) or "-",
        ]
        for rule in found
    ]
    session.show({"alerts": [to_entry(rule) for rule in found]}, lambda: table(RULE_COLUMNS, rows))


@alerts.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@pass_session
def apply(session: Session, file: Path) -> None:
    """Add or replace the rules in a YAML, TOML or JSON file.

    If any rule is invalid, nothing changes. Unchanged rules keep their alerts.

    \b
    Examples:
      clusterctl alerts apply alerts.yaml
    """
    loaded = load_rules(file)
    session.client(AlertsClient).apply(loaded)
    session.show({"applied": [rule.name for rule in loaded]}, lambda: f"Rules applied: {len(loaded)}.")


@alerts.command()
@click.argument("rule")
@pass_session
def delete(session: Session, rule: str) -> None:
    """Delete an applied rule, or restore a built-in one.

    \b
    Examples:
      clusterctl alerts delete slow_responses
    """
    session.client(AlertsClient).apply(delete=[rule])
    session.show({"deleted": rule}, lambda: f"Rule {rule} {'reset to its default' if rule in BUILT_IN else 'deleted'}.")


@alerts.command()
@click.argument("rule")
@click.option("--subject", default="*", metavar="PATTERN", help="Only this pool/NAME or node/ID.")
@click.option("--for", "period", default="1h", metavar="DURATION", show_default=True, help="How long to mute.")
@click.option("--comment", default="", help="The reason, shown by `alerts list`.")
@pass_session
def silence(session: Session, rule: str, subject: str, period: str, comment: str) -> None:
    """Mute the rules that match a glob pattern.

    \b
    Examples:
      clusterctl alerts silence queue_backlog --for 30m --comment "bulk import"
      clusterctl alerts silence '*' --subject node/w3
    """
    duration_s = parse_duration_s(period)
    if duration_s is None:
        raise click.BadParameter(f'{period!r} is not a duration; use "90s", "2h30m" or "7d"', param_hint="--for")
    silence_id = session.client(AlertsClient).silence(rule, duration_s=duration_s, subject=subject, comment=comment)
    session.show({"id": silence_id}, lambda: f"Silence {silence_id} expires in {duration(duration_s)}.")


@alerts.command()
@click.argument("silence_id", metavar="ID")
@pass_session
def unsilence(session: Session, silence_id: str) -> None:
    """End a silence early.

    \b
    Examples:
      clusterctl alerts unsilence 3fa85f6457
    """
    session.client(AlertsClient).unsilence(silence_id)
    session.show({"deleted": silence_id}, lambda: f"Silence {silence_id} deleted.")


@alerts.command("test")
@click.argument("channels", nargs=-1)
@pass_session
def send_test(session: Session, channels: tuple[str, ...]) -> None:
    """Send a test alert to some or all channels.

    The leader delivers, retries and resolves it like a real alert. Exits with status 1 if a channel fails.

    \b
    Examples:
      clusterctl alerts test slack
    """
    errors = session.client(AlertsClient).test(channels)
    lines = [f"{name}: {error or 'delivered'}" for name, error in errors.items()]
    session.show([{"channel": name, "error": error} for name, error in errors.items()], lambda: join_lines(*lines))
    if any(errors.values()):
        raise click.exceptions.Exit(1)


@alerts.group()
def export() -> None:
    """Print files for Prometheus and Grafana."""


@export.command()
@click.option("--built-in", is_flag=True, help="Export the default rules without contacting a cluster.")
@click.option("--job", default="coordinator", show_default=True, help="The Prometheus job that scrapes the masters.")
@pass_session
def prometheus(session: Session, built_in: bool, job: str) -> None:
    """Print the rules as a Prometheus rule file.

    It includes alerts for lost quorum and failing channels, which the cluster cannot send itself.

    \b
    Examples:
      clusterctl alerts export prometheus > fleet.rules.yml
    """
    groups = rule_groups(BUILT_IN.values() if built_in else map(to_proto, session.client(AlertsClient).rules()), job)
    session.show(groups, lambda: yaml_text(groups, width=1_000))


@export.command()
def grafana() -> None:
    """Print a Grafana dashboard as JSON.

    \b
    Examples:
      clusterctl alerts export grafana > fleet.json
    """
    echo(json_text(dashboard(), indent=2))
