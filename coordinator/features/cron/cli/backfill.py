"""`clusterctl cron backfill`: run a job for past scheduled times."""

from __future__ import annotations

import time

import click

from coordinator.api import records
from coordinator.common.console.formatting import local_time
from coordinator.common.console.session import Command, Session, now_unix_ms, pass_session
from coordinator.common.console.times import MOMENT
from coordinator.common.model import WallMs
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.common.schedule.parser import compile_schedule
from coordinator.features.cron.cli.completion import JOB
from coordinator.features.cron.cli.formatting import OPEN
from coordinator.features.cron.cli.single_job import require_single_job
from coordinator.features.cron.client import CronClient

TIMES_MAX = 10_000
POLL_S = 0.2


@click.command("backfill", cls=Command)
@click.argument("job", type=JOB)
@click.option("--from", "from_ms", type=MOMENT, required=True, help="First time to include, or an age such as 3d.")
@click.option("--to", "to_ms", type=MOMENT, default="0s", help="Last time to include. Default: now.")
@click.option("--rerun", is_flag=True, help="Include times that the history shows as succeeded or in progress.")
@click.option("--dry-run", is_flag=True, help="List the times without running them.")
@pass_session
def backfill(session: Session, job: str, from_ms: int, to_ms: int, rerun: bool, dry_run: bool) -> None:
    """Run a job for each scheduled time in a past range.

    Runs one time after another, oldest first, and stops at the first failure. Each run finds its time in
    LAUNCH_SCHEDULED_AT, plus a fraction of a second that makes the launch unique. A time that is no longer in the
    history (see `cron keep`) counts as not run.

    Times without a UTC offset are in this machine's time zone, not the job's. A date means its first moment, 00:00.

    \b
    Example:
      clusterctl cron backfill nightly_report --from 2026-11-01 --to 2026-11-08
    """
    if not 0 < from_ms <= to_ms <= now_unix_ms():
        raise click.UsageError("--from must not be after --to, and both must be between 1970 and now")
    cron = session.client(CronClient)
    spec = require_single_job(cron, job)
    schedule = compile_schedule(spec.schedule, spec.time_zone)
    times_ms = schedule.between(WallMs(from_ms - 1), WallMs(to_ms), TIMES_MAX + 1)
    if len(times_ms) > TIMES_MAX:
        raise InvalidRequest(f"{job} has more than {TIMES_MAX} scheduled times in this range; use a shorter range")
    if not rerun:
        history = cron.history(job_id=job, latest=TIMES_MAX, since_unix_ms=from_ms).launches
        states = (*OPEN, "succeeded")
        done_s = {launch.scheduled_at_unix_ms // 1_000 for launch in history if launch.state in states}
        times_ms = [time_ms for time_ms in times_ms if time_ms // 1_000 not in done_s]
    for time_ms in times_ms:
        if not dry_run:
            _run(cron, job, time_ms)
        session.say(f"{local_time(time_ms)} {'would run' if dry_run else 'succeeded'}")
    session.show({"scheduled_at_unix_ms": list(times_ms)}, lambda: "" if times_ms else "nothing to run in this range")


def _run(cron: CronClient, job: str, time_ms: int) -> None:
    """Launch the job for one time and wait for it. Raises Refused unless the launch succeeds."""
    launch_ms = _trigger(cron, job, time_ms).scheduled_at_unix_ms
    while True:
        history = cron.history(job_id=job, latest=TIMES_MAX, since_unix_ms=launch_ms).launches
        state = next((launch.state for launch in history if launch.scheduled_at_unix_ms == launch_ms), None)
        if state == "succeeded":
            return
        if state not in OPEN:
            outcome = state or "no longer in the history"
            raise Refused(
                RefusalReason.PRECONDITION,
                f"backfill stopped at {local_time(time_ms)} ({outcome}); see `clusterctl cron history {job}`, "
                f'then continue with --from "{local_time(time_ms)}"',
            )
        time.sleep(POLL_S)


def _trigger(cron: CronClient, job: str, time_ms: int) -> records.TriggerJobResponse:
    """Trigger the job, waiting for as long as its overlap policy refuses."""
    while True:
        try:
            return cron.trigger(job, scheduled_at_unix_ms=time_ms)
        except Refused as error:
            is_busy_in_version_1 = "(overlap = " in str(error)  # That cluster version has only the text.
            if not error.is_busy and not is_busy_in_version_1:
                raise
        time.sleep(POLL_S)
