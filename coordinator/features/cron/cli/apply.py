"""`clusterctl cron apply`: create and update jobs from a file."""

from __future__ import annotations

from pathlib import Path

import click

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.common.console.formatting import names
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.table import paragraph
from coordinator.features.cron.cli.job_file import load_jobs
from coordinator.features.cron.client import CronClient
from coordinator.features.cron.codec import job_spec_to_proto

INDENT = "    "
ABSENT = "(none)"


def applied_text(response: records.ApplyJobsResponse, dry_run: bool) -> str:
    """Format the applied or planned changes as a per-field diff."""
    changes: dict[str, list[str]] = {}
    created = set(response.created)
    for change in response.changes:
        changes.setdefault(change.job_id, []).append(_change_text(change, change.job_id in created))
    lines: list[str] = []
    for verb, dry_run_verb, job_ids in (
        ("created", "would create", response.created),
        ("changed", "would change", response.changed),
        ("deleted", "would delete", response.deleted),
    ):
        for job_id in job_ids:
            lines += [f"{dry_run_verb if dry_run else verb} {job_id}", *changes.get(job_id, [])]
    if response.unchanged:
        lines.append(paragraph(names(response.unchanged), "unchanged: "))
    return join_lines(*lines) or "nothing to do: the file defines no jobs"


def _change_text(change: records.JobFieldChange, is_new: bool) -> str:
    if is_new:
        return paragraph(f"{change.field} = {change.after}", INDENT)
    return paragraph(f"{change.field}: {change.before or ABSENT} -> {change.after or ABSENT}", INDENT)


@click.command("apply", cls=Command)
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--dry-run", is_flag=True, help="Show the changes without applying them.")
@click.option(
    "--prune",
    is_flag=True,
    help="Delete the jobs of the file's set that are not in the file, as `prune: true` in the file does.",
)
@pass_session
def apply(session: Session, file: Path, dry_run: bool, prune: bool) -> None:
    """Create or update jobs from a TOML, YAML or JSON file.

    All jobs are validated before any is applied. An update never launches a job retroactively: overdue times
    of the old schedule are recorded as skipped. The file extension selects the format.
    A file manages one set of jobs, and cannot change a job of another set or of cluster.toml.
    See [[cron.jobs]] in tools/docs/reference/options.md for all fields.

    \b
    A file with one job:
      set: reports                     default: default
      jobs:
        - id: nightly_report
          schedule: "0 3 * * *"        also six fields with seconds first, "@daily", "@every 90s"
          time_zone: Europe/Vienna     default: UTC
          command: [make-report, --full]
          timeout_s: 600
          overlap: skip                skip, queue, allow, cancel_previous
          catch_up: latest             none, latest, all
          retry: on_failure            never (default), on_lost, on_failure

    \b
    Examples:
      clusterctl cron apply jobs.yaml --dry-run
      clusterctl cron apply jobs.yaml
      clusterctl cron apply jobs.toml --prune --dry-run
    """
    loaded = load_jobs(file)
    jobs = [from_proto(records.CronJobSpec, job_spec_to_proto(job)) for job in loaded.jobs]
    client = session.client(CronClient)
    response = client.apply(jobs, job_set=loaded.job_set, dry_run=dry_run, prune=prune or loaded.prunes)
    session.show(response, lambda: applied_text(response, dry_run))
    for warning in response.warnings:
        echo(f"warning: {warning}", err=True)
