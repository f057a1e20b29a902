"""clusterctl quota usage: the tokens and money that models, SMS and phone calls have used."""

from __future__ import annotations

import csv
import io
from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, date, datetime, timedelta

import click

from coordinator.common.console.formatting import NOTHING, money, percent
from coordinator.common.console.output import RawOutput, join_sections
from coordinator.common.console.session import Command, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, paragraph, table
from coordinator.common.console.times import parse_duration_s
from coordinator.fleet.quotas.client import QuotasClient
from coordinator.fleet.quotas.usage import COUNTERS, DIMENSIONS, UsageTotal

NUMBER_TITLES = ("CALLS", "INPUT", "CACHED", "OUTPUT", "COST")


def _parse_day(context: click.Context, parameter: click.Parameter, text: str | None) -> date | None:
    if text is None:
        return None
    try:
        if (ago_s := parse_duration_s(text)) is None:
            return date.fromisoformat(text)
        return (_now() - timedelta(seconds=ago_s)).date()
    except ValueError, OverflowError:
        raise click.BadParameter(f'{text!r} is not a day; use a UTC date such as 2026-11-23, or an age: "7d"') from None


def _now() -> datetime:
    return datetime.fromtimestamp(now_unix_ms() / 1_000, UTC)


@click.command(cls=Command)
@click.option(
    "--by", type=click.Choice(DIMENSIONS), multiple=True, default=["model"], show_default=True, help="May be repeated."
)
@click.option("--since", metavar="DAY", callback=_parse_day, help="The first day.  [default: the first of the month]")
@click.option("--until", metavar="DAY", callback=_parse_day, help="The last day.  [default: today]")
@click.option("--user", default="", help="Only this user.")
@click.option("--csv", "is_csv", is_flag=True, help="Print comma-separated values.")
@pass_session
def usage(
    session: Session, by: tuple[str, ...], since: date | None, until: date | None, user: str, is_csv: bool
) -> None:
    """Show the tokens and money that models, SMS and phone calls have used.

    DAY is a UTC date or an age such as 7d. Whole days are counted, and kept for a year. CACHED is the share
    of INPUT that the provider read from its prompt cache. SMS and phone minutes are listed as the models
    "sms" and "phone".

    \b
    Examples:
      clusterctl quota usage --by user --since 7d
      clusterctl quota usage --user ann --by task --by model
      clusterctl quota usage --by day --since 2026-11-01 --until 2026-11-30 --csv
    """
    if is_csv and session.output != "table":
        raise click.UsageError(f"--csv and -o {session.output} are different formats; use one of them")
    by, since = tuple(dict.fromkeys(by)), since or (until or _now().date()).replace(day=1)
    totals = session.client(QuotasClient).history(by, since=since, until=until or "", user=user)
    if is_csv:
        RawOutput().write(csv_text(totals, by).encode(), is_last=True)
        return
    groups = [{name: asdict(total)[name] for name in (*by, *COUNTERS)} for total in totals]
    period = f"from {since} to {until or 'today'} (UTC)"
    session.show({"since": str(since), "groups": [*groups]}, lambda: usage_table(totals, by, period))


def numbers(total: UsageTotal) -> list[str]:
    """Format the cells under NUMBER_TITLES."""
    cached_share = percent(total.cached_tokens / total.input_tokens) if total.input_tokens else NOTHING
    return [
        f"{total.calls:,}",
        f"{total.input_tokens:,}",
        cached_share,
        f"{total.output_tokens:,}",
        money(total.cost_usd, total.unpriced_calls),
    ]


def notes(total: UsageTotal) -> list[str]:
    """Say where a total is incomplete or inexact."""
    unpriced = "have no price; set prices as `[[llm.prices]]` in cluster.toml"
    estimated = "have estimated tokens, because the provider did not count them"
    return [
        f"{count:,} of {total.calls:,} calls {what}."
        for count, what in ((total.unpriced_calls, unpriced), (total.estimated_calls, estimated))
        if count
    ]


def usage_table(totals: Sequence[UsageTotal], by: Sequence[str], period: str) -> str:
    """Format groups with their sum."""
    if not totals:
        return f"No usage {period}."
    rows = [[*(getattr(total, name) or NOTHING for name in by), *numbers(total)] for total in totals]
    rows.append(["TOTAL", *[""] * (len(by) - 1), *numbers(whole := UsageTotal.of(totals))])
    columns = [*(Column(name.upper()) for name in by), *(Column(title, right=True) for title in NUMBER_TITLES)]
    return join_sections(f"Usage {period}:", table(columns, rows), paragraph(" ".join(notes(whole))))


def csv_text(totals: Sequence[UsageTotal], by: Sequence[str]) -> str:
    """Format groups for a spreadsheet. A label that it would run as a formula gets a leading apostrophe."""
    writer = csv.writer(text := io.StringIO())
    writer.writerow((*by, *COUNTERS))
    for total in totals:
        cells = asdict(total) | {"cost_usd": "unknown" if total.cost_usd is None else f"{total.cost_usd:.10f}"}
        labels = ("'" * cells[name].startswith(tuple("=+-@\t\r")) + cells[name] for name in by)
        writer.writerow((*labels, *(cells[name] for name in COUNTERS)))
    return text.getvalue()
