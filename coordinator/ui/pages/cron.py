"""Cron jobs, their runs and their output."""

from __future__ import annotations

from collections import defaultdict

from coordinator.api.records import Launch
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError, RefusalReason, Refused
from coordinator.ui.period import read_period
from coordinator.ui.routing import Action, Context, Done, PageRoute, View, gather

LAUNCHES_READ = 500
OUTPUT_BYTES_MAX = 64 << 10


async def _jobs(view: View) -> Context:
    cron, job_id, missed = view.cluster.cron, view.text("job"), bool(view.text("missed"))
    period = read_period(view, "1h")
    start_ms, end_ms = period.bounds(view.now_ms)
    context = await gather(
        jobs=view.read(cron.list, job_id=job_id),
        history=view.read(
            cron.history,
            job_id=job_id,
            latest=LAUNCHES_READ,
            missed=missed,
            since_unix_ms=period.since_ms,
            until_unix_ms=period.until_ms,
            omit_output=True,
        ),
    )
    launches = context["history"].launches if context["history"] else []
    if len(launches) == LAUNCHES_READ:  # Do not draw the unread period as if nothing had run.
        start_ms = max(start_ms, launches[-1].scheduled_at_unix_ms)
    timelines = defaultdict(list)
    for launch in reversed(launches):
        if start_ms <= launch.scheduled_at_unix_ms <= end_ms:
            timelines[launch.job_id].append(launch)
    return context | {"timelines": timelines, "start_ms": min(start_ms, end_ms - 1_000), "end_ms": end_ms}


async def _read_run(cluster: AsyncClusterClient, job_id: str, at_ms: int) -> tuple[Launch, str, str]:
    """Return a launch, the end of its output, and a note if that is incomplete."""
    history = await cluster.cron.history(job_id=job_id, since_unix_ms=at_ms, latest=10_000)
    launch = next((each for each in history.launches if each.scheduled_at_unix_ms == at_ms), None)
    if launch is None:
        raise Refused(RefusalReason.NOT_FOUND, f"the history of {job_id} has no such run; only recent runs are kept")
    output, note = b"", ""
    try:
        if launch.started_unix_ms:
            async for chunk in cluster.cron.logs(job_id, at_ms):
                output = (output + chunk.data)[-OUTPUT_BYTES_MAX:]
                if chunk.offset_bytes + len(chunk.data) > len(output):
                    note = "Earlier output is omitted; see `clusterctl cron logs`."
    except CoordinatorError as error:
        output, note = launch.output, f"Only the end is available: {error}"
    return launch, output.decode(errors="replace"), note


async def _run(view: View) -> Context:
    return {"run": await view.read(_read_run, view.cluster, view.text("job"), view.number("time", int))}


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
