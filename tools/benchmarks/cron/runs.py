"""Pure functions that count late, missed and duplicate runs of once-per-second jobs."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

NS_PER_S = 1_000_000_000
NS_PER_MS = 1_000_000
KEPT_UP_SHARE = 0.95
"""A system that starts less than this share of the due runs has fallen behind."""


@dataclass(frozen=True, slots=True)
class JobStart:
    """One start of one job, in ns since the epoch."""

    job: str
    due_ns: int
    """When the run should have started. Together with `job`, this identifies the run."""
    start_ns: int
    """When the run's first instruction executed, by its own process's clock."""

    @property
    def lateness_ms(self) -> float:
        """How long after its due time it started."""
        return (self.start_ns - self.due_ns) / NS_PER_MS


@dataclass(frozen=True, slots=True)
class Account:
    """Stats for one measurement window."""

    lateness_ms: Sequence[float]
    missed: int
    """Due times without a start. For a system with no absolute schedule, the shortfall in runs."""
    doubled: int
    """Duplicate starts for the same job and due time."""


def within(runs: Iterable[JobStart], from_ns: int, until_ns: int) -> list[JobStart]:
    """Return the runs that were due in the window."""
    return [run for run in runs if from_ns <= run.due_ns < until_ns]


def account(runs: Iterable[JobStart], jobs: Iterable[str], from_s: int, until_s: int) -> Account:
    """Compute the stats for once-per-second jobs over a window given in whole seconds."""
    inside = within(runs, from_s * NS_PER_S, until_s * NS_PER_S)
    firsts: dict[tuple[str, int], int] = {}
    for run in inside:
        key = (run.job, run.due_ns)
        firsts[key] = min(run.start_ns, firsts.get(key, run.start_ns))
    counts: dict[str, int] = {}
    for job, _ in firsts:
        counts[job] = counts.get(job, 0) + 1
    return Account(
        lateness_ms=[(start_ns - due_ns) / NS_PER_MS for (_, due_ns), start_ns in firsts.items()],
        missed=sum(max(0, until_s - from_s - counts.get(job, 0)) for job in jobs),
        doubled=len(inside) - len(firsts),
    )


def per_s(runs: Iterable[JobStart], from_ns: int, until_ns: int) -> float:
    """Return the starts per second in the window, regardless of due time."""
    count = sum(from_ns <= run.start_ns < until_ns for run in runs)
    return count * NS_PER_S / (until_ns - from_ns)


def most_per_s(jobs: Iterable[int], rate_of: Callable[[int], float]) -> float:
    """Try each job count until the system falls behind, and return the highest rate seen."""
    highest = 0.0
    for count in jobs:
        rate = rate_of(count)
        highest = max(highest, rate)
        if rate < count * KEPT_UP_SHARE:
            break
    return highest


def first_after_s(launches: Iterable[tuple[int, int]], killed_ms: int, dead_ms: int) -> float:
    """Return the seconds from a kill to the first start of a launch committed after the leader was dead.

    Each launch is a (committed, started) pair in ms. Earlier commits are ignored: they start without a leader.
    """
    starts_ms = [started_ms for committed_ms, started_ms in launches if committed_ms > dead_ms]
    return (min(starts_ms) - killed_ms) / 1_000 if starts_ms else math.inf


def parse_ours(text: str, offset_ns: dict[str, int]) -> list[JobStart]:
    """Parse `job/scheduled_ms/attempt start_ns` lines. `offset_ns` is each job's due time minus its scheduled time."""
    runs = []
    for line in text.splitlines():
        token, start = line.split()
        job, scheduled_ms, _ = token.rsplit("/", 2)
        runs.append(JobStart(job, int(scheduled_ms) * NS_PER_MS + offset_ns.get(job, 0), int(start)))
    return runs


def parse_task_starts(text: str) -> list[tuple[str, int]]:
    """Parse `task_id start_ns` lines."""
    return [(task_id, int(start)) for task_id, start in map(str.split, text.splitlines())]


def parse_timed(text: str) -> list[JobStart]:
    """Parse `job due_ns start_ns` lines."""
    return [JobStart(job, int(due), int(start)) for job, due, start in map(str.split, text.splitlines())]


def parse_relative(text: str) -> list[JobStart]:
    """Parse `job sent_ns start_ns` lines, where each run is due one second after the previous one was sent."""
    by_job: dict[str, list[tuple[int, int]]] = {}
    for line in text.splitlines():
        job, sent, start = line.split()
        by_job.setdefault(job, []).append((int(sent), int(start)))
    runs = []
    for job, pairs in by_job.items():
        pairs.sort()
        for (sent_before_ns, _), (_, start_ns) in itertools.pairwise(pairs):
            runs.append(JobStart(job, sent_before_ns + NS_PER_S, start_ns))
    return runs
