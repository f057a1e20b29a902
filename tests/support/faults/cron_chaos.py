"""Record what cron runs did during faults, and check that the launch history accounts for every scheduled time.

Each run appends to a shared sink file: `begin TOKEN WORKER` first, and `effect TOKEN WORKER` after its work. Short
appends are atomic, so the file is a total order. It is evaluated like a store that checks fencing tokens: an attempt's
effect counts unless a later attempt for that scheduled time has begun, or the time already has an effect.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from coordinator.api import records

Time = tuple[str, int]
"""A job and a scheduled time in ms."""

ENDED_RUNS = (
    "succeeded",
    "failed",
    "timed_out",
    "cancelled",
    "lost",
)
NEVER_RAN = ("missed", "skipped")


def command(sink: str, work: str = "") -> list[str]:
    """Build a job command that writes `begin`, runs the shell code `work`, and writes `effect`."""
    line = '"$LAUNCH_TOKEN $LAUNCH_WORKER"'
    say = f"echo begin {line} >> {sink}", work, f"echo effect {line} >> {sink}"
    return ["/bin/sh", "-c", "; ".join(part for part in say if part)]


def time_text(time: Time) -> str:
    """Format a job and scheduled time for messages."""
    return f"{time[0]} at {time[1] / 1_000:.3f}"


@dataclass
class Sink:
    """The sink's lines, evaluated as by a store that checks fencing tokens."""

    begun: dict[Time, list[tuple[int, str]]] = field(default_factory=dict)
    """Attempts with their workers, in the order in which they began."""
    effects: dict[Time, int] = field(default_factory=dict)
    """The attempt whose effect counted."""
    fenced: list[str] = field(default_factory=list)
    """Rejected effects: from a superseded attempt, or for a time that already had an effect."""
    latest_begun: dict[str, Time] = field(default_factory=dict)
    """The scheduled time of the run that began last, by job."""
    overlapped: set[Time] = field(default_factory=set)
    """The times that had their effect after another time of their job had begun."""
    problems: list[str] = field(default_factory=list)
    """Invariant violations."""

    def take(self, line: str) -> None:
        """Process the next line."""
        parts = line.split()
        if len(parts) != 3 or parts[0] not in ("begin", "effect"):
            self.problems.append(f"a line that no run writes: {line!r}")
            return
        verb, token, worker = parts
        job_id, scheduled, attempt_text = token.rsplit("/", 2)
        time, attempt = (job_id, int(scheduled)), int(attempt_text)
        begun = self.begun.setdefault(time, [])
        numbers = [number for number, _ in begun]
        if verb == "begin":
            if attempt in numbers:
                self.problems.append(f"{token} began twice: on {dict(begun)[attempt]}, then on {worker}")
            begun.append((attempt, worker))
            self.latest_begun[job_id] = time
        elif attempt not in numbers:
            self.problems.append(f"{token} had an effect on {worker} without a beginning")
        elif attempt < max(numbers) or time in self.effects:
            self.fenced.append(token)
        else:
            self.effects[time] = attempt
            if self.latest_begun[job_id] != time:
                self.overlapped.add(time)


def read_sink(text: str) -> Sink:
    """Evaluate the contents of a sink file."""
    sink = Sink()
    for line in text.splitlines():
        sink.take(line)
    return sink


@dataclass(frozen=True, slots=True)
class Expected:
    """The guarantees expected of one job."""

    job_id: str
    never: bool
    """Its retry policy is `never`."""
    every_s: int = 1
    is_whole: bool = False
    """The job catches up and retries until every scheduled time has an effect."""
    is_alone: bool = False
    """No run has an effect after a later one has begun."""


def check(
    jobs: Iterable[Expected], launches: Sequence[records.Launch], sink: Sink, from_s: int, until_s: int
) -> list[str]:
    """Return all violations. Every scheduled time in [`from_s`, `until_s`) must be accounted for."""
    problems = list(sink.problems)
    entries = Counter((launch.job_id, launch.scheduled_at_unix_ms) for launch in launches)
    problems += [f"{time_text(time)} has {count} entries" for time, count in entries.items() if count > 1]
    by_time = {(launch.job_id, launch.scheduled_at_unix_ms): launch for launch in launches}
    for job in jobs:
        for second in range(from_s, until_s):
            if second % job.every_s == 0:
                time = (job.job_id, second * 1_000)
                problems += _check_time(time, job, by_time.get(time), sink)
    problems += [f"{time_text(time)} began and is not in the history" for time in sink.begun if time not in by_time]
    return problems


def _check_time(time: Time, job: Expected, launch: records.Launch | None, sink: Sink) -> list[str]:
    begun = sink.begun.get(time, [])
    if launch is None:
        return [f"{time_text(time)} is not accounted for"]
    named = f"{time_text(time)}, {launch.state}"
    problems = []
    if job.is_whole and launch.state != "succeeded":
        problems.append(f"{named}: and it was to run whatever happens: {launch.reason}")
    if job.is_alone and time in sink.overlapped:
        problems.append(f"{named}: it was still running when a later time began")
    if "shutdown" in launch.reason:
        problems.append(f"{named}: a planned stop did not wait for it: {launch.reason}")
    if launch.state == "cancelled" and not launch.started_unix_ms and launch.attempt in dict(begun):
        problems.append(f"{named} before its start: though it began")
    if job.never and len(begun) > 1:
        problems.append(f"{named}: retry is never, and it began {len(begun)} times: {begun}")
    if launch.state in NEVER_RAN:
        if begun:
            problems.append(f"{named}: though it began on {begun[0][1]}")
        if not launch.reason:
            problems.append(f"{named}: without a reason")
    elif launch.state not in ENDED_RUNS:
        problems.append(f"{named}: has not ended")
    elif launch.state == "succeeded":
        if (launch.attempt, launch.worker) not in begun:
            problems.append(f"{named}: attempt {launch.attempt} on {launch.worker} never began, but {begun}")
        if time not in sink.effects:
            problems.append(f"{named}: without an effect; began: {begun}")
    elif not launch.reason and not launch.exit_status:
        problems.append(f"{named}: without a reason")
    if any(attempt > launch.attempt for attempt, _ in begun):
        problems.append(f"{named}: the history knows {launch.attempt} attempts, and there began {begun}")
    return problems


def stats(launches: Iterable[records.Launch], sink: Sink) -> str:
    """Summarize the launch states and effects."""
    states = Counter(launch.state for launch in launches)
    text = ", ".join(f"{count} {name}" for name, count in sorted(states.items()))
    again = sum(len(begun) > 1 for begun in sink.begun.values())
    return f"{text}; {len(sink.effects)} effects, {len(sink.fenced)} fenced, {again} times began again"
