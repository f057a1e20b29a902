"""`clusterctl cron`: manage jobs and launches."""

from __future__ import annotations

from dataclasses import replace

import click

from coordinator.api import records
from coordinator.common.console.formatting import NOTHING, duration, local_time
from coordinator.common.console.output import echo, join_lines, join_sections, multiline
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import paragraph
from coordinator.common.console.times import MOMENT
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.rpc.admin import AdminClient
from coordinator.features.cron.cli.backfill import backfill
from coordinator.features.cron.cli.completion import JOB
from coordinator.features.cron.cli.formatting import OPEN, job_text, jobs_text, launches_table
from coordinator.features.cron.cli.logs import logs
from coordinator.features.cron.client import CronClient

DAY_S = 86_400.0
LATEST_DEFAULT = 20
LAUNCHES_MAX = 10_000
"""The most launches that a master returns per request. This normally exceeds a job's whole history."""


@click.group(
    cls=Group,
    on_demand={
        "apply": "coordinator.features.cron.cli.apply:apply",
        "import": "coordinator.features.cron.cli.importing:import_jobs",
    },
)
def cron() -> None:
    """Manage cron jobs and inspect their launches."""


@cron.command("list")
@pass_session
def list_jobs(session: Session) -> None:
    """List jobs with their schedules, workers and launch status.

    LATE is the start delay of the most recently started launch.

    \b
    Examples:
      clusterctl cron list
      clusterctl cron list -o json | jq -r '.jobs[] | select(.job.owner == "") | .job.spec.id'
    """
    response = session.client(CronClient).list()
    session.show(response, lambda: jobs_text(response))


@cron.command("show")
@click.argument("job", type=JOB)
@click.option(
    "--next",
    "next_count",
    type=click.IntRange(1, 100),
    default=10,
    show_default=True,
    help=("Number of upcoming times to show."),
)
@pass_session
def show_job(session: Session, job: str, next_count: int) -> None:
    """Show a job's definition, owner and upcoming times.

    Times are shown in the job's time zone and in UTC, with a note if daylight saving affects them.

    \b
    Examples:
      clusterctl cron show loop_01
      clusterctl cron show loop_01 -o yaml > loop_01.yaml    export for `cron apply`
    """
    response = session.client(CronClient).list(job_id=job, next=next_count)
    view = next((item for item in response.jobs if item.job.spec.id == job), None)
    if view is None:
        raise Refused(RefusalReason.NOT_FOUND, f"cron job {job!r} not found; see `clusterctl cron list`")
    copies = replace(response, jobs=[item for item in response.jobs if item is not view])
    tables = [jobs_text(copies)] if copies.jobs else []
    session.show(view, lambda: join_sections(job_text(view, response.cron_paused), *tables))


cron.add_command(backfill)
cron.add_command(logs)


@cron.command("delete")
@click.argument("job", type=JOB)
@pass_session
def delete(session: Session, job: str) -> None:
    """Delete a job and its history. Active runs are not stopped.

    If the job is created again, those runs count for its overlap policy.
    A job that cluster.toml or the app defines cannot be deleted here. Remove it there, or use `cron pause`.

    \b
    Example:
      clusterctl cron delete nightly_report
    """
    session.client(CronClient).delete(job)
    session.show({}, lambda: f"{job} deleted")


def _set_paused(session: Session, job: str, all_jobs: bool, paused: bool) -> None:
    """Pause or resume one job or all schedules."""
    if bool(job) == all_jobs:
        raise click.UsageError("specify either a job or --all")
    if all_jobs:
        response = session.client(AdminClient).change_settings(cron_paused=paused)
        message = "all schedules are paused" if paused else "schedules resumed; individually paused jobs stay paused"
        session.show(response, lambda: message)
        return
    session.client(CronClient).set_paused(job, paused)
    session.show({}, lambda: f"{job} is paused" if paused else f"{job} resumed")


@cron.command("pause")
@click.argument("job", type=JOB, default="")
@click.option("--all", "all_jobs", is_flag=True, help="Pause all jobs, including those created later.")
@pass_session
def pause(session: Session, job: str, all_jobs: bool) -> None:
    """Pause a job's schedule, or all schedules. Active runs continue.

    Launches waiting for their first attempt are cancelled. Retries and `cron trigger` still work. Scheduled
    times during the pause are recorded as skipped when the job resumes.

    \b
    Examples:
      clusterctl cron pause loop_01
      clusterctl cron pause --all
    """
    _set_paused(session, job, all_jobs, True)


@cron.command("resume")
@click.argument("job", type=JOB, default="")
@click.option("--all", "all_jobs", is_flag=True, help="Undo `pause --all`. Individually paused jobs stay paused.")
@pass_session
def resume(session: Session, job: str, all_jobs: bool) -> None:
    """Resume a job's schedule, or all schedules.

    Times skipped during the pause are not launched. `cron history --missed` lists the latest and summarizes the rest.

    \b
    Examples:
      clusterctl cron resume loop_01
      clusterctl cron resume --all
    """
    _set_paused(session, job, all_jobs, False)


@cron.command("cancel")
@click.argument("job", type=JOB)
@click.option("--at", type=MOMENT, help="Cancel only the launch scheduled at this time (see `cron history`).")
@click.option("--reason", default="", help="Reason to record in the history.")
@pass_session
def cancel(session: Session, job: str, at: int | None, reason: str) -> None:
    """Cancel a job's running and waiting launches. They are not retried.

    A run is asked to stop, then killed if it does not exit. `cron history` shows when it has ended. A launch that is
    not yet due is cancelled only if --at selects it. Use `cron pause` to prevent future launches.

    A run whose worker is down cannot be stopped. It ends at its timeout, or when that worker returns or is removed.

    \b
    Examples:
      clusterctl cron cancel nightly_report
      clusterctl cron cancel loop_01 --at "2026-11-23 19:55:00+00:00" --reason "bad input"
    """
    client = session.client(CronClient)
    if at is None:
        response = client.cancel(job, reason=reason)
    else:
        # Match by second: the history does not display the milliseconds of a manual launch.
        kept = client.history(job_id=job, latest=LAUNCHES_MAX, since_unix_ms=at // 1_000 * 1_000).launches
        exact = [launch for launch in kept if launch.scheduled_at_unix_ms // 1_000 == at // 1_000]
        if not exact:
            raise Refused(
                RefusalReason.NOT_FOUND,
                f"{job} has no launch scheduled at {local_time(at)}; see `clusterctl cron history {job}`",
            )
        launches: list[records.Launch] = []
        for launch in [launch for launch in exact if launch.state in OPEN] or exact[:1]:
            cancelled = client.cancel(launch.job_id, scheduled_at_unix_ms=launch.scheduled_at_unix_ms, reason=reason)
            launches += cancelled.launches
        response = records.CancelLaunchesResponse(launches=launches)
    session.show(response, lambda: join_lines("cancellation requested:", launches_table(response.launches)))


@cron.command("trigger")
@click.argument("job", type=JOB)
@click.option("--force", is_flag=True, help="Start now, regardless of the job's overlap policy.")
@pass_session
def trigger(session: Session, job: str, force: bool) -> None:
    """Launch a job now, in addition to its schedule.

    If the job is already running, its overlap policy applies: skip refuses, queue waits, cancel_previous stops the
    earlier run, and allow starts up to overlap_limit runs. A paused job can be triggered.

    \b
    Example:
      clusterctl cron trigger loop_01 && clusterctl cron history loop_01
    """
    response = session.client(CronClient).trigger(job, force=force)
    at = response.scheduled_at_unix_ms
    session.show(response, lambda: f"{job} triggered at {local_time(at)}; see `clusterctl cron history {job}`")
    for copy, reason in sorted(response.left_out.items()):
        echo(f"warning: {copy} was not triggered: {reason}", err=True)


@cron.command("keep")
@click.option("--launches", type=click.IntRange(min=1), default=None, help="Number of launches to keep per job.")
@click.option(
    "--days",
    type=click.FloatRange(min=0, min_open=True, max=3660),
    default=None,
    help=("Number of days to keep launches."),
)
@pass_session
def keep(session: Session, launches: int | None, days: float | None) -> None:
    """Show or change history retention.

    A job's history is pruned at its next launch. Its latest launch is always kept.

    \b
    Examples:
      clusterctl cron keep                    show the current limits
      clusterctl cron keep --launches 2000    about 33 hours of a job that runs every minute
    """
    client = session.client(AdminClient)
    if launches is None and days is None:
        settings = client.status().settings
    else:
        kept_s = None if days is None else days * DAY_S
        settings = client.change_settings(launches_kept=launches, launches_kept_s=kept_s).settings
    kept = f"keeping {settings.launches_kept} launches per job for up to {duration(settings.launches_kept_s)}"
    session.show(settings, lambda: kept)


def retention_notice(session: Session, job: str, since_unix_ms: int) -> str:
    """Return a notice if retention may have pruned launches after `since_unix_ms`, otherwise an empty string."""
    client, settings = session.client(CronClient), session.client(AdminClient).status().settings
    kept = settings.launches_kept
    oldest_ms: dict[str, int] = {}
    for name in [job] if job else [view.job.spec.id for view in client.list().jobs]:
        launches = client.history(
            job_id=name, latest=min(kept, LAUNCHES_MAX), since_unix_ms=since_unix_ms, stale=True
        ).launches
        if len(launches) == kept:  # The history is full and starts after the requested time.
            oldest_ms[name] = launches[-1].scheduled_at_unix_ms
    if oldest_ms:
        name = max(oldest_ms, key=lambda name: oldest_ms[name])
        others = " (and other jobs)" if len(oldest_ms) > 1 else ""
        cutoff, limit = f"{local_time(oldest_ms[name])} for job {name}{others}", f"launches_kept = {kept}"
    else:
        oldest = now_unix_ms() - round(settings.launches_kept_s * 1_000)
        if since_unix_ms >= oldest:
            return ""
        cutoff, limit = local_time(oldest), f"launches_kept_s = {settings.launches_kept_s:.0f}"
    return paragraph(f"history before {cutoff} has been pruned ({limit}); see `clusterctl cron keep`")


@cron.command("history")
@click.argument("job", type=JOB, default="")
@click.option("--missed", is_flag=True, help="Show only launches that did not run.")
@click.option("--since", type=MOMENT, help="Show launches scheduled since a time or a duration ago, such as 2h.")
@click.option(
    "--latest",
    "-n",
    type=click.IntRange(1, LAUNCHES_MAX),
    help=("Number of launches to show. Default: 20, or all with --since."),
)
@click.option("--output-of-runs", is_flag=True, help="Also show the tail of each run's output.")
@pass_session
def history(
    session: Session, job: str, missed: bool, since: int | None, latest: int | None, output_of_runs: bool
) -> None:
    """Show recent launches of one job or all jobs.

    Each attempt has a row, newest first. Scheduled times that did not run are listed with a reason. After a long
    outage or pause, one row summarizes the older times. A notice follows the table if --since reaches past the
    retained history.

    \b
    Examples:
      clusterctl cron history loop_01
      clusterctl cron history --missed --since 1d
      clusterctl cron history loop_01 -n 1 --output-of-runs
    """
    latest = latest or (LATEST_DEFAULT if since is None else LAUNCHES_MAX)
    response = session.client(CronClient).history(job_id=job, latest=latest, missed=missed, since_unix_ms=since or 0)

    def text() -> str:
        parts = [launches_table(response.launches)]
        if output_of_runs and response.output_redacted:
            parts.append("run output is hidden; reading it requires an operator certificate")
        elif output_of_runs:
            with_output = len(response.launches) - response.without_output
            for launch in response.launches[:with_output]:
                printed = launch.output.decode("utf-8", errors="replace").rstrip()
                heading = f"{launch.job_id} at {local_time(launch.scheduled_at_unix_ms)}:"
                parts.append(join_lines(heading, multiline(printed or NOTHING, "  ")))
            if response.without_output:
                notice = f"output of {response.without_output} earlier launches omitted to limit the response size"
                parts.append(paragraph(f"{notice}; use `clusterctl cron logs JOB --at TIME`"))
        if since is not None and (pruned := retention_notice(session, job, since)):
            parts.append(pruned)
        return join_sections(*parts)

    session.show(response, text)
