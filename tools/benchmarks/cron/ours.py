"""Our side of the cron benchmark: three masters, three workers, default settings, and a sink file for the runs.

A run is `/bin/sh -c 'exec date "+$LAUNCH_TOKEN %s%N" >> SINK'`, the cheapest process that records its own start time
and launch token. The stats therefore come from the runs, not from the launch history. A task job's run is the
handler in app.py, which does the same with its task's id.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import TracebackType

import psutil

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster, WaitTimeout, wait_until
from tools.benchmarks.cron.runs import NS_PER_MS, JobStart, parse_ours, parse_task_starts

MASTERS, WORKERS = 3, 3
BATCH = 500
READY_TIMEOUT_S = 60.0
DECISION_LAG_S = 2.0
"""Time allowed for the first owners to be known. Applied jobs launch every run from the next second on."""


def job_id(number: int) -> str:
    """Return the ID of the job with this number."""
    return f"job-{number}"


def spec(number: int, command: list[str], jitter_s: float) -> records.CronJobSpec:
    """Build a once-per-second job. Runs may overlap, so a late run after a kill does not block the next."""
    return records.CronJobSpec(
        id=job_id(number),
        schedule="* * * * * *",
        time_zone="UTC",
        priority_class=4,
        command=command,
        timeout_s=30.0,
        overlap="allow",
        overlap_limit=50,
        catch_up="none",
        start_deadline_s=60.0,
        retry="on_lost",
        attempts_max=3,
        retry_backoff_s=1.0,
        retry_backoff_s_max=60.0,
        jitter_s=jitter_s,
    )


class OurCron:
    """A local cluster that runs the benchmark's jobs."""

    def __init__(self, directory: Path, change: Callable[[ClusterConfig], ClusterConfig] | None = None) -> None:
        self.sink = directory / "sink"
        self.cluster = LocalCluster(directory / "cluster", masters=MASTERS, workers=WORKERS, change=change)
        self._client: ClusterClient | None = None

    def __enter__(self) -> OurCron:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        # Stop the workers gracefully so that they end their runs, which would otherwise keep writing.
        self.cluster.stop(self.cluster.worker_ids)
        self.cluster.close()

    @property
    def client(self) -> ClusterClient:
        """A client connected to all masters."""
        if self._client is None:
            self._client = self.cluster.client(timeout_s=30.0)
        return self._client

    def start(self) -> None:
        """Start the cluster and wait until all shards are replicated, so that bootstrap is not measured."""
        self.cluster.start()
        self.cluster.wait_ready(READY_TIMEOUT_S)

    def telling_command(self) -> list[str]:
        """Return a command that appends its launch token and start time to the sink."""
        date = shutil.which("date") or "/bin/date"
        return ["/bin/sh", "-c", f'exec {date} "+$LAUNCH_TOKEN %s%N" >> {self.sink}']

    def task_spec(self, number: int, jitter_s: float) -> records.CronJobSpec:
        """Build a once-per-second job that submits the task of app.py. The cluster must be `with_app`."""
        arguments = json.dumps({"sink": str(self.sink)})
        return replace(spec(number, [], jitter_s), task="tick", task_user=job_id(number), task_arguments=arguments)

    def apply(self, specs: list[records.CronJobSpec]) -> None:
        """Create the jobs in batches."""
        for first in range(0, len(specs), BATCH):
            self.client.cron.apply(specs[first : first + BATCH])

    def wait_running(self) -> None:
        """Wait until the first runs have written to the sink."""
        wait_until(lambda: self.sink.exists() and self.sink.stat().st_size > 0, READY_TIMEOUT_S, "jobs run")
        time.sleep(DECISION_LAG_S)

    def forget(self, jobs: int) -> None:
        """Delete the jobs and the sink."""
        for number in range(jobs):
            self.client.cron.delete(job_id(number))
        self.sink.unlink(missing_ok=True)

    def launches(self, job: str) -> list[records.Launch]:
        """Return a job's launch history."""
        return list(self.client.cron.history(job_id=job, latest=10_000).launches)

    def runs(self, jobs: int) -> list[JobStart]:
        """Return the runs recorded in the sink, with due times from the launch history."""
        offsets = {}
        for number in range(jobs):
            launches = self.client.cron.history(job_id=job_id(number), latest=1).launches
            if launches:
                first = launches[0]
                offsets[first.job_id] = (first.due_unix_ms - first.scheduled_at_unix_ms) * NS_PER_MS
        return parse_ours(self.sink.read_text(), offsets)

    def task_runs(self, jobs: int) -> list[JobStart]:
        """Return the runs of task jobs recorded in the sink, for the launches that have ended."""
        launch_of_task = {}
        for number in range(jobs):
            for launch in self.launches(job_id(number)):
                if launch.output.startswith(b"task "):
                    launch_of_task[launch.output.split()[1].decode()] = launch
        runs = []
        for task_id, start_ns in parse_task_starts(self.sink.read_text()):
            if task_id in launch_of_task:
                launch = launch_of_task[task_id]
                runs.append(JobStart(launch.job_id, launch.due_unix_ms * NS_PER_MS, start_ns))
        return runs

    def wait_started(self, until_s: int, timeout_s: float) -> None:
        """Wait up to `timeout_s` until every launch due before `until_s` has finished or been abandoned."""

        def is_over() -> bool:
            jobs = self.client.cron.list().jobs
            status = self.client.cron.history(latest=10_000).launches
            is_decided = all(view.job.decided_until_unix_ms >= (until_s - 1) * 1_000 for view in jobs)
            return is_decided and all(
                launch.finished_unix_ms for launch in status if launch.scheduled_at_unix_ms < until_s * 1_000
            )

        with contextlib.suppress(WaitTimeout):
            wait_until(is_over, timeout_s, "every launch of the window has ended")

    def cpu_s(self) -> dict[str, float]:
        """Return each running daemon's CPU time since it started, excluding child processes."""
        used = {}
        for daemon_id in (*self.cluster.master_ids, *self.cluster.worker_ids):
            process_id = self.cluster.process(daemon_id).process_id
            if process_id is not None:
                times = psutil.Process(process_id).cpu_times()
                used[daemon_id] = times.user + times.system
        return used

    def kill_leader(self) -> tuple[str, int, int]:
        """Kill -9 the leader. Return its ID and the times in ns just before the kill and after the process exited."""
        leader = self.cluster.wait_leader()
        before_ns = time.time_ns()
        self.cluster.kill(leader)
        return leader, before_ns, time.time_ns()

    def bring_back(self, master_id: str) -> None:
        """Restart a killed master and wait until it rejoins."""
        self.cluster.start([master_id])
        self.cluster.wait_rejoined(master_id)


def with_app(config: ClusterConfig) -> ClusterConfig:
    """Run app.py on every worker."""
    return replace(config, workers=tuple(replace(each, app=f"{__package__}.app:app") for each in config.workers))


def small(config: ClusterConfig) -> ClusterConfig:
    """Configure one shard with one replica, since fake workers store nothing."""
    return replace(config, placement=replace(config.placement, shards=1, replicas=1))
