"""`clusterctl cron logs`: read a run's output from its worker."""

from __future__ import annotations

import codecs

import click

from coordinator.api import records
from coordinator.common.console.formatting import local_time
from coordinator.common.console.output import RawOutput, echo, join_lines, json_text, yaml_text
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.times import MOMENT
from coordinator.common.model.errors import CoordinatorError, Expired, RefusalReason, Refused, Unreachable
from coordinator.features.cron.cli.completion import JOB
from coordinator.features.cron.cli.single_job import require_single_job
from coordinator.features.cron.client import CronClient

LAUNCHES_MAX = 10_000
"""The most launches that a master returns per request."""


def find_launch(session: Session, job: str, at: int | None) -> records.Launch:
    """Find the launch scheduled in the same second as `at`. Default to the latest started, then dispatched, launch."""
    client = session.client(CronClient)
    if at is None:
        launches = client.history(job_id=job, latest=LAUNCHES_MAX).launches
        dispatched = [launch for launch in launches if launch.worker or launch.earlier_attempts]
        # The newest launch may have been dispatched early and not be due yet.
        found = [it for it in dispatched if it.started_unix_ms or it.output or it.earlier_attempts] or dispatched
        missing = f"{job} has no launch that ran; see `clusterctl cron history {job}`"
    else:
        since = at // 1_000 * 1_000
        launches = client.history(job_id=job, latest=LAUNCHES_MAX, since_unix_ms=since).launches
        found = [launch for launch in launches if launch.scheduled_at_unix_ms // 1_000 == at // 1_000]
        missing = f"{job} has no launch scheduled at {local_time(at)}; see `clusterctl cron history {job}`"
    if not found:
        raise Refused(RefusalReason.NOT_FOUND, missing)
    if found[0].job_id.startswith(f"{job}@"):
        require_single_job(client, job)
    return max(found, key=lambda launch: launch.scheduled_at_unix_ms)


class Printer:
    """Prints output chunks as raw bytes, or as one JSON or YAML document each."""

    def __init__(self, output: str) -> None:
        self._output = output
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._raw = RawOutput()
        self._end = 0
        self.has_printed = False

    def show(self, chunk: records.ReadOutputResponse) -> None:
        """Print a chunk, noting any discarded output before it."""
        if not chunk.data:
            return
        discarded_bytes = chunk.offset_bytes - self._end
        self._end = chunk.offset_bytes + len(chunk.data)
        self.has_printed = True
        if self._output == "table":
            if discarded_bytes:
                echo(join_lines("", f"[{discarded_bytes:,} bytes discarded]"), err=True)
            self._raw.write(chunk.data)
            return
        document = {
            "attempt": chunk.attempt,
            "offset_bytes": chunk.offset_bytes,
            "text": self._decoder.decode(chunk.data),
        }
        if self._output == "json":
            echo(json_text(document))
        else:
            echo(join_lines("---", yaml_text(document)))


@click.command("logs", cls=Command)
@click.argument("job", type=JOB)
@click.option("--at", type=MOMENT, help="Scheduled time of the launch. Default: the latest that started.")
@click.option("--attempt", type=click.IntRange(min=1), default=None, help="Attempt number. Default: the latest.")
@click.option("--follow", "-f", is_flag=True, help="Stream output until the run ends.")
@pass_session
def logs(session: Session, job: str, at: int | None, attempt: int | None, follow: bool) -> None:
    """Show a run's combined standard output and standard error.

    The worker keeps the head and tail of the output, up to worker.run_output_bytes_max. If the worker is
    unreachable or has deleted the output, the shorter tail stored on the masters is shown. On a terminal, control
    characters are escaped; a pipe gets the exact bytes.

    \b
    Examples:
      clusterctl cron logs loop_01
      clusterctl cron logs loop_01 --follow
      clusterctl cron logs loop_01 --at "2026-11-23 19:55:00+00:00" --attempt 1
    """
    launch, printer = find_launch(session, job, at), Printer(session.output)
    chunks = session.client(CronClient).logs(job, launch.scheduled_at_unix_ms, attempt=attempt or 0, follow=follow)
    try:
        for chunk in chunks:
            printer.show(chunk)
    except (Refused, Unreachable, Expired) as error:
        if printer.has_printed or not launch.output or attempt not in (None, launch.attempt):
            raise
        _show_tail(printer, launch, error)


def _show_tail(printer: Printer, launch: records.Launch, error: CoordinatorError) -> None:
    echo(f"{error}; showing the last {len(launch.output):,} bytes, stored on the masters:", err=True)
    printer.show(records.ReadOutputResponse(attempt=launch.attempt, data=launch.output))
