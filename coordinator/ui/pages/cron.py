"""Cron jobs, their runs and their output."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from coordinator.api.records import CronJobView, Launch
from coordinator.client import AsyncClusterClient
from coordinator.common.model.cron import FAILURE_STATES
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, RefusalReason, Refused
from coordinator.common.schedule.parser import load_zone, zone_error
from coordinator.common.tls import attribution
from coordinator.features.cron.cli.formatting import zone_name
from coordinator.ui.period import read_period
from coordinator.ui.routing import Action, Context, Done, PageRoute, View, gather

LAUNCHES_READ = 500
OUTPUT_BYTES_MAX = 64 << 10
FAILED = tuple(state.name.lower() for state in FAILURE_STATES)


class ResultFilter(NamedTuple):
    """A choice of runs. The masters apply it, so it reaches past the newest `LAUNCHES_READ`."""

    label: str
    noun: str
    """What the page calls these runs."""
    states: tuple[str, ...] = ()
    missed: bool = False


FILTERS = {
    "": ResultFilter("All", "runs"),
    "failed": ResultFilter("Failed", "failed runs", states=FAILED),
    "succeeded": ResultFilter("Succeeded", "successful runs", states=("succeeded",)),
    "cancelled": ResultFilter("Cancelled", "cancelled runs", states=("cancelled",)),
    "missed": ResultFilter("Did not run", "times without a run", missed=True),
}
"""By the value of the URL parameter `result`."""


class JobRow(NamedTuple):
    """One job in the table."""

    view: CronJobView
    result: Launch | None
    """Its last result. A job that runs on every machine has the worst of its copies' results."""
    copies: int
    failing_copies: int

    @property
    def has_failed(self) -> bool:
        """Whether its last run failed, timed out or was lost."""
        return _is_failure(self.result)

    @property
    def zone(self) -> str:
        """The name of its time zone."""
        return zone_name(self.view.job.spec)

    @property
    def next_date(self) -> str:
        """Its next scheduled time in its own zone, or in UTC if this machine does not know that zone."""
        zone = UTC if zone_error(self.zone) else load_zone(self.zone)
        moment = datetime.fromtimestamp(self.view.next_unix_ms[0] / 1_000, zone)
        return moment.strftime("%b %d %Y %H:%M:%S %Z" if moment.second else "%b %d %Y %H:%M %Z")


def job_rows(jobs: Sequence[CronJobView]) -> list[JobRow]:
    """Return a row for each job. Those that have failed come first, so that they are not on a later page."""
    copies_by_parent = defaultdict(list)
    for each in jobs:
        copies_by_parent[each.job.parent].append(each)
    rows = []
    for each in jobs:
        copies = copies_by_parent[each.job.spec.id]
        results = [result for result in map(_last_result, copies or [each]) if result]
        worst = max(results, key=lambda launch: (_is_failure(launch), launch.scheduled_at_unix_ms), default=None)
        failing_copies = sum(_is_failure(_last_result(copy)) for copy in copies)
        rows.append(JobRow(view=each, result=worst, copies=len(copies), failing_copies=failing_copies))
    return sorted(rows, key=lambda row: not row.has_failed)


def _last_result(job: CronJobView) -> Launch | None:
    """Return the job's last result. A failure stands until a run succeeds, as it does in `clusterctl status`."""
    return job.failure or job.last_ended or job.latest or None


def _is_failure(launch: Launch | None) -> bool:
    return launch is not None and launch.state in FAILED


def _read_filter(view: View) -> ResultFilter:
    result = view.text("result")
    if result not in FILTERS:
        raise InvalidRequest(f"invalid result {result[:40]!r}; use one of {', '.join(filter(None, FILTERS))}")
    return FILTERS[result]


async def _jobs(view: View) -> Context:
    cron, job_id = view.cluster.cron, view.text("job")
    chosen = _read_filter(view)
    period = read_period(view, "1h")
    start_ms, end_ms = period.bounds(view.now_ms)
    context = await gather(
        jobs=view.read(cron.list, job_id=job_id),
        history=view.read(
            cron.history,
            job_id=job_id,
            latest=LAUNCHES_READ,
            states=chosen.states,
            missed=chosen.missed,
            since_unix_ms=period.since_ms,
            until_unix_ms=period.until_ms,
            omit_output=True,
        ),
    )
    jobs = context["jobs"].jobs if context["jobs"] else []
    launches = context["history"].launches if context["history"] else []
    is_truncated = len(launches) == LAUNCHES_READ
    if is_truncated:  # Do not draw the unread period as if nothing had run.
        start_ms = max(start_ms, launches[-1].scheduled_at_unix_ms)
    parents = {each.job.spec.id: each.job.parent for each in jobs if each.job.parent}
    timelines = defaultdict(list)
    for launch in reversed(launches):
        if start_ms <= launch.scheduled_at_unix_ms <= end_ms:
            timelines[launch.job_id].append(launch)
            if launch.job_id in parents:
                timelines[parents[launch.job_id]].append(launch)
    return context | {
        "rows": job_rows(jobs),
        "filters": FILTERS,
        "chosen": chosen,
        "is_truncated": is_truncated,
        "timelines": timelines,
        "start_ms": min(start_ms, end_ms - 1_000),
        "end_ms": end_ms,
    }


async def _read_run(
    cluster: AsyncClusterClient, job_id: str, at_ms: int, *, token_name: str
) -> tuple[Launch, str, str]:
    """Return a launch, the end of its output, and a note if that is incomplete."""
    history = await cluster.cron.history(job_id=job_id, since_unix_ms=at_ms, until_unix_ms=at_ms)
    wanted = (job_id, at_ms)  # The history of a job that runs on every machine has the launches of its copies.
    launch = next((each for each in history.launches if (each.job_id, each.scheduled_at_unix_ms) == wanted), None)
    if launch is None:
        raise Refused(RefusalReason.NOT_FOUND, f"the history of {job_id} has no such run; only recent runs are kept")
    output, note = b"", ""
    try:
        if launch.started_unix_ms:
            with attribution.acting_for(token_name):
                async for chunk in cluster.cron.logs(job_id, at_ms):
                    output = (output + chunk.data)[-OUTPUT_BYTES_MAX:]
                    if chunk.offset_bytes + len(chunk.data) > len(output):
                        note = "Earlier output is omitted; see `clusterctl cron logs`."
    except CoordinatorError as error:
        output, note = launch.output, f"Only the end is available: {error}"
    return launch, output.decode(errors="replace"), note


async def _run(view: View) -> Context:
    at_ms = view.number("time", int)
    # The token's name is part of the cache key, so the audit log has every user who has seen the output.
    run = await view.read(_read_run, view.cluster, view.text("job"), at_ms, token_name=view.user.token.name)
    return {"run": run}


async def _trigger(view: View) -> Done:
    await view.cluster.cron.trigger(view.text("job"))
    return Done(f"Triggered {view.text('job')}.")


async def _set_paused(view: View) -> Done:
    paused = bool(view.number("paused", int))
    await view.cluster.cron.set_paused(view.text("job"), paused)
    return Done(f"{'Paused' if paused else 'Resumed'} {view.text('job')}.")


PAGES = [
    PageRoute("/cron", "CronService/ListLaunches", "cron.html", _jobs),
    PageRoute("/cron/{job}/{time}", "LaunchService/ReadOutput", "run.html", _run),
]
ACTIONS = [
    Action("trigger", "CronService/TriggerJob", _trigger),
    Action("pause-job", "CronService/SetJobPaused", _set_paused),
]
