"""Once-per-second cron jobs: lateness, missed and duplicate runs, throughput and leader failover.

Our cluster uses the default settings: three masters commit the launch, and a worker starts the run. The peers are
APScheduler (one process, in memory) and Celery beat with a worker and Redis. Their jobs call a function in an existing
process; ours start a minimal process (ours.py), or with `job` = `task` submit a durable task, whose handler runs in an
existing process too. Every run records its own start time.

- `lateness_ms`: time from the due time to the run's first instruction, with 10 jobs, or 100 with `--full`.
  `spread`: due times are spread over the second (`jitter_s` = 1). `burst`: all are at the start of the second.
  `killed`: the leader gets kill -9 halfway through; the peers have no standby scheduler.
- `recorded_lateness_ms`: the same according to the launch history, which excludes process startup.
- `missed`, `doubled`: due times in these windows with no start, and duplicate starts.
- `launches_per_s`: the peak start rate, adding jobs until the system falls behind. `played`: fake workers only report,
  so the leader is the bottleneck; the rate counts dispatches sent after the commit.
- `cpu_ms_per_launch`: CPU time of the leader, followers and workers above their idle usage (ours only).
- `first_launch_after_failover_s`: time from kill -9 of the leader to the first start that its successor committed.
  Launches that the old leader committed in advance still start on time, so only runs beyond that half second are late.

Systems are measured one at a time. See celery_peer.py for how Celery beat's lateness is defined.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tools.benchmarks.cron import apscheduler_peer
from tools.benchmarks.cron.celery_peer import CelerySystem
from tools.benchmarks.cron.fake_workers import FakeWorkers
from tools.benchmarks.cron.ours import OurCron, job_id, small, spec, with_app
from tools.benchmarks.cron.runs import (
    NS_PER_MS,
    NS_PER_S,
    Account,
    JobStart,
    account,
    first_after_s,
    most_per_s,
    parse_task_starts,
    per_s,
)
from tools.benchmarks.result import OURS, Emit, Params, emit_quantiles
from tools.dev.debian_package import PackageError

STARTS = ("spread", "burst")
DOWN_S = 3.0
"""How long a killed leader stays down."""
ENDING_S = 2.0
"""Time allowed for runs due at the end of a window to start."""
OVERDUE_S_MAX = 60.0
"""Time allowed for overdue runs. A run that starts late does not count as missed."""
RATE_WARM_UP_S = 3.0
IDLE_S = 5.0


@dataclass(frozen=True, slots=True)
class Size:
    """Workload size."""

    jobs: int = 100
    seconds: int = 60
    rates: tuple[int, ...] = (100, 150, 200, 300, 400, 600, 800, 1_200, 1_600, 2_400)
    """Job counts to try in order, until the system falls behind."""
    rate_s: float = 6.0
    kills: int = 10


QUICK = Size(jobs=10, seconds=6, rates=(100, 400, 1_600), rate_s=3.0, kills=1)
"""Two cores cannot start 100 confined processes a second, and lateness would only measure the growing backlog."""


def run(emit: Emit, size: Size | None = None) -> None:
    """Run the full benchmark. It overloads a machine with two cores."""
    size = size or Size()
    _ours(emit, size)
    _apscheduler(emit, size)
    try:
        _celery(emit, size)
    except PackageError as error:
        print(f"tools/bench: Celery is left out: {error}", file=sys.stderr)


def run_default(emit: Emit) -> None:
    """Run the short version."""
    run(emit, QUICK)


def run_quick(emit: Emit) -> None:
    """Run a short version (about six minutes)."""
    run(emit, QUICK)


def _in_directory(work: Callable[[Path], None]) -> None:
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        work(Path(directory))


def _emit_account(emit: Emit, system: str, params: Params, found: Account) -> None:
    if found.lateness_ms:
        emit_quantiles(emit, system, "lateness_ms", "ms", params, found.lateness_ms)
        emit(system, "lateness_ms", max(found.lateness_ms), "ms", {**params, "of": "max"}, found.lateness_ms)
    emit(system, "missed", found.missed, "1", params)
    emit(system, "doubled", found.doubled, "1", params)


# Ours


def _ours(emit: Emit, size: Size) -> None:
    for start in STARTS:
        _in_directory(lambda directory, start=start: _our_lateness(emit, size, start, directory))  # type: ignore[misc]
    _in_directory(lambda directory: _our_failovers(emit, size, directory))
    _in_directory(lambda directory: _our_rate(emit, size, directory))
    _in_directory(lambda directory: _our_task_jobs(emit, size, directory))
    _in_directory(lambda directory: asyncio.run(_played_rate(emit, size, directory)))


def _begin(system: OurCron, size: Size, start: str) -> dict[str, float]:
    """Start the cluster and the jobs. Return each daemon's idle CPU usage in seconds per second."""
    system.start()
    used_s = system.cpu_s()
    time.sleep(IDLE_S)
    idle_share = {daemon_id: (used - used_s[daemon_id]) / IDLE_S for daemon_id, used in system.cpu_s().items()}
    command = system.telling_command()
    jitter_s = 1.0 if start == "spread" else 0.0
    system.apply([spec(number, command, jitter_s) for number in range(size.jobs)])
    system.wait_running()
    return idle_share


def _our_lateness(emit: Emit, size: Size, start: str, directory: Path) -> None:
    jobs = [job_id(number) for number in range(size.jobs)]
    with OurCron(directory) as system:
        idle_share = _begin(system, size, start)
        for leader in ("steady", "killed"):
            from_s = int(time.time()) + 1
            used_before_s = system.cpu_s()
            until_s = from_s + size.seconds
            if leader == "killed":
                time.sleep(size.seconds / 2)
                victim, _, _ = system.kill_leader()
                time.sleep(DOWN_S)
                system.bring_back(victim)
            time.sleep(max(0.0, until_s - time.time()))
            if leader == "steady":
                _emit_cpu(emit, size, start, system, used_before_s, idle_share)
            system.wait_started(until_s, OVERDUE_S_MAX)
            params: Params = {"jobs": size.jobs, "start": start, "leader": leader}
            _emit_account(emit, OURS, params, account(system.runs(size.jobs), jobs, from_s, until_s))
            launches = [launch for job in jobs for launch in system.launches(job)]
            recorded = [
                float(launch.started_unix_ms - launch.due_unix_ms)
                for launch in launches
                if from_s * 1_000 <= launch.due_unix_ms < until_s * 1_000 and launch.started_unix_ms
            ]
            emit_quantiles(emit, OURS, "recorded_lateness_ms", "ms", params, recorded)


def _emit_cpu(
    emit: Emit, size: Size, start: str, system: OurCron, used_before_s: dict[str, float], idle_share: dict[str, float]
) -> None:
    """Emit the daemons' CPU time per launch above idle usage, excluding the launched processes."""
    leader = system.cluster.wait_leader()
    used_s = {
        daemon_id: used - used_before_s[daemon_id] - idle_share[daemon_id] * size.seconds
        for daemon_id, used in system.cpu_s().items()
    }
    workers = sum(used_s[worker_id] for worker_id in system.cluster.worker_ids)
    followers = sum(used_s[master_id] for master_id in system.cluster.master_ids if master_id != leader)
    for of, used in (("leader", used_s[leader]), ("two followers", followers), ("three workers", workers)):
        params: Params = {"jobs": size.jobs, "start": start, "of": of}
        emit(OURS, "cpu_ms_per_launch", used * 1_000 / (size.jobs * size.seconds), "ms", params)


def _our_failovers(emit: Emit, size: Size, directory: Path) -> None:
    kills: list[tuple[int, int]] = []
    with OurCron(directory) as system:
        _begin(system, size, "spread")
        for _ in range(size.kills):
            victim, before_ns, dead_ns = system.kill_leader()
            kills.append((before_ns, dead_ns))
            time.sleep(DOWN_S)
            system.bring_back(victim)
            time.sleep(DOWN_S)
        launches = [
            (launch.committed_unix_ms, launch.started_unix_ms)
            for number in range(size.jobs)
            for launch in system.launches(job_id(number))
            if launch.started_unix_ms
        ]
    firsts = [first_after_s(launches, before_ns // NS_PER_MS, dead_ns // NS_PER_MS) for before_ns, dead_ns in kills]
    params: Params = {"jobs": size.jobs, "cause": "kill -9"}
    emit_quantiles(emit, OURS, "first_launch_after_failover_s", "s", params, firsts)


def _our_rate(emit: Emit, size: Size, directory: Path) -> None:
    """Add jobs until a cluster with real workers falls behind."""
    with OurCron(directory) as system:
        system.start()
        command, made = system.telling_command(), 0

        def rate_of(jobs: int) -> float:
            nonlocal made
            system.apply([spec(number, command, 1.0) for number in range(made, jobs)])
            made = jobs
            time.sleep(RATE_WARM_UP_S)
            from_ns = time.time_ns()
            time.sleep(size.rate_s)
            return per_s(system.runs(0), from_ns, time.time_ns())

        emit(OURS, "launches_per_s", most_per_s((25, 50, *size.rates), rate_of), "1/s", {"workers": "real"})


def _our_task_jobs(emit: Emit, size: Size, directory: Path) -> None:
    """Measure the lateness and the peak rate of jobs that submit a task."""
    jobs = [job_id(number) for number in range(size.jobs)]
    with OurCron(directory, change=with_app) as system:
        system.start()
        time.sleep(IDLE_S)  # The same pause as before the commands.
        for start in STARTS:
            jitter_s = 1.0 if start == "spread" else 0.0
            system.apply([system.task_spec(number, jitter_s) for number in range(size.jobs)])
            system.wait_running()
            from_s = int(time.time()) + 1
            until_s = from_s + size.seconds
            time.sleep(until_s - time.time())
            system.wait_started(until_s, OVERDUE_S_MAX)
            params: Params = {"job": "task", "jobs": size.jobs, "start": start, "leader": "steady"}
            _emit_account(emit, OURS, params, account(system.task_runs(size.jobs), jobs, from_s, until_s))
            system.forget(size.jobs)
        made = 0

        def rate_of(count: int) -> float:
            nonlocal made
            system.apply([system.task_spec(number, 1.0) for number in range(made, count)])
            made = count
            time.sleep(RATE_WARM_UP_S)
            from_ns = time.time_ns()
            time.sleep(size.rate_s)
            until_ns = time.time_ns()
            starts = parse_task_starts(system.sink.read_text())
            started = sum(from_ns <= start_ns < until_ns for _, start_ns in starts)
            return started * NS_PER_S / (until_ns - from_ns)

        rate = most_per_s((25, 50, *size.rates), rate_of)
    emit(OURS, "launches_per_s", rate, "1/s", {"job": "task", "workers": "real"})


async def _played_rate(emit: Emit, size: Size, directory: Path) -> None:
    """Add jobs until the leader falls behind, using fake workers."""
    with OurCron(directory, change=small) as system:
        system.cluster.start(system.cluster.master_ids)
        await asyncio.to_thread(system.cluster.wait_leader)
        async with FakeWorkers(system.cluster.config, system.cluster.certificates) as workers:
            made = 0

            def rate_of(jobs: int) -> float:
                nonlocal made
                system.apply([spec(number, ["/bin/true"], 1.0) for number in range(made, jobs)])
                made = jobs
                time.sleep(RATE_WARM_UP_S)
                from_ns = time.time_ns()
                time.sleep(size.rate_s)
                return workers.orders_per_s(from_ns, time.time_ns())

            rate = await asyncio.to_thread(most_per_s, size.rates, rate_of)
    emit(OURS, "launches_per_s", rate, "1/s", {"workers": "played"})


# The peers


def _apscheduler(emit: Emit, size: Size) -> None:
    jobs = [job_id(number) for number in range(size.jobs)]
    for trigger in ("interval", "cron"):
        system = f"apscheduler-{trigger}"
        for start in STARTS:
            runs = apscheduler_peer.measure(trigger, start, size.jobs, size.seconds)
            params: Params = {"jobs": size.jobs, "start": start, "leader": "steady"}
            _emit_account(emit, system, params, account(runs, jobs, *apscheduler_peer.window_of(runs, size.seconds)))
        measure = partial(apscheduler_peer.measure, trigger)
        rate = most_per_s(size.rates, lambda count, measure=measure: _rate_of(measure, count, size.rate_s))  # type: ignore[misc]
        emit(system, "launches_per_s", rate, "1/s", {"workers": "real"})


def _rate_of(measure: Callable[[str, int, float], list[JobStart]], jobs: int, seconds: float) -> float:
    """Return the starts per second with `jobs` once-per-second jobs."""
    runs = measure("spread", jobs, seconds)
    first_s, last_s = apscheduler_peer.window_of(runs, round(seconds))
    return per_s(runs, first_s * NS_PER_S, last_s * NS_PER_S)


def _celery(emit: Emit, size: Size) -> None:
    jobs = [job_id(number) for number in range(size.jobs)]
    for start in STARTS:
        runs = _celery_runs(start, size.jobs, size.seconds)
        params: Params = {"jobs": size.jobs, "start": start, "leader": "steady"}
        _emit_account(emit, "celery", params, account(runs, jobs, *apscheduler_peer.window_of(runs, size.seconds)))
    rate = most_per_s(size.rates, lambda count: _rate_of(_celery_runs, count, size.rate_s))
    emit("celery", "launches_per_s", rate, "1/s", {"workers": "real"})


def _celery_runs(start: str, jobs: int, seconds: float) -> list[JobStart]:
    found: list[JobStart] = []

    def work(directory: Path) -> None:
        system = CelerySystem(directory / "celery", start, jobs)
        with system.running():
            time.sleep(seconds + 2 * ENDING_S)
            found.extend(system.runs())

    _in_directory(work)
    return found
