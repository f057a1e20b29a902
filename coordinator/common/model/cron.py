"""Cron jobs and their launches."""

from __future__ import annotations

import enum
import socket
from dataclasses import dataclass, field
from typing import Annotated

from coordinator.common.model.clock import UNSET_MS, WallMs
from coordinator.common.model.keys import key_hash
from coordinator.common.model.options import (
    DAY_S,
    IMPORT_PATH,
    NAME,
    NO_NUL,
    OPTIONAL_NAME,
    PATH,
    Alias,
    Compare,
    DefaultFrom,
    Range,
    StringMap,
)

API_SOURCE = "api"
"""The value of `CronJob.source` for a job that was applied through the API."""
CONFIG_SOURCE = "config"
"""The value of `CronJob.source` for a job in cluster.toml."""
APP_SOURCE = "app"
"""The value of `CronJob.source` for a job that an app declares with `@app.task(loop=...)`."""
DEFAULT_SET = "default"
"""The set of a job that names none. It is stored as an empty string."""
HOST_LABEL = "hostname"
"""A label that every shard worker has, so that a job can stay on one server."""
ROOT_LABEL = "root_jobs"
"""A label of the workers that may run a job with root's privileges. Its value is ROOT_ALLOWED."""
ROOT_ALLOWED = "allowed"
ROOT_USER = "root"
PRIORITY_CLASSES = {"high": 3, "medium": 4, "low": 5} | {f"p{number}": number for number in range(7)}

REDACTED = "<redacted>"
"""Replaces the values of a job's environment in API responses. Invariant: never stored as a value."""
COMMIT_AHEAD_MS = 500
"""A launch is dispatched this long before it is due, so that it starts on time without a leader."""


def local_hostname() -> str:
    """Return this machine's value for HOST_LABEL."""
    return socket.gethostname()


class OverlapPolicy(enum.Enum):
    """What to do if the previous run is still active. Values match types.proto."""

    SKIP = 1
    ALLOW = 2
    QUEUE = 3
    CANCEL_PREVIOUS = 4


class CatchUpPolicy(enum.Enum):
    """Which scheduled times to launch after an outage. Values match types.proto."""

    NONE = 1
    LATEST = 2
    ALL = 3


class RetryPolicy(enum.Enum):
    """When to retry a launch. Values match types.proto."""

    NEVER = 1
    ON_LOST = 2
    ON_FAILURE = 3


def default_retry(task: str) -> RetryPolicy:
    """Return the policy of a job whose author has chosen none. Only a task has a journal that makes a repeat safe."""
    return RetryPolicy.ON_LOST if task else RetryPolicy.NEVER


class LaunchState(enum.Enum):
    """The lifecycle state of a launch. Values match types.proto."""

    COMMITTED = 1
    RUNNING = 2
    SUCCEEDED = 3
    FAILED = 4
    TIMED_OUT = 5
    LOST = 6
    MISSED = 7
    SKIPPED = 8
    WAITING = 9
    CANCELLED = 10

    def __lt__(self, other: LaunchState) -> bool:
        """Order states by number, so that they can be keys in the replicated state."""
        return self.value < other.value

    @property
    def has_ended(self) -> bool:
        """Whether the state is terminal."""
        return self not in _OPEN

    @property
    def is_dispatched(self) -> bool:
        """Whether a worker has the launch."""
        return self in (LaunchState.COMMITTED, LaunchState.RUNNING)


_OPEN = (LaunchState.WAITING, LaunchState.COMMITTED, LaunchState.RUNNING)
"""The states of a launch that has not ended. Precomputed because `has_ended` is on a hot path."""
FAILURE_STATES = (LaunchState.FAILED, LaunchState.TIMED_OUT, LaunchState.LOST)
"""The results that make a job count as failing."""


class LaunchTrigger(enum.Enum):
    """The origin of a launch. Values match types.proto."""

    SCHEDULE = 1
    MANUAL = 2


@dataclass(frozen=True, slots=True)
class CronJobSpec:
    """A cron job definition."""

    id: Annotated[str, NAME]
    """Unique job name."""
    schedule: str
    """"minute hour day month weekday", optionally preceded by seconds; "@hourly", "@daily", "@weekly", "@monthly" or
    "@yearly"; an interval such as "@every 1h30m", counted from the Unix epoch; or "@at 2027-01-05T10:00:00Z"."""
    time_zone: str = "UTC"
    """IANA time zone of the schedule."""
    priority_class: Annotated[int, Alias("priority", PRIORITY_CLASSES)] = 5
    """Priority class. "high" is p3, "medium" is p4 and "low" is p5."""
    command: tuple[str, ...] = ()
    """Program and arguments to run. Set exactly one of command, python and task."""
    python: Annotated[str, IMPORT_PATH] = ""
    """"package.module:function" to call in the worker's Python environment. An integer result is the exit status."""
    task: Annotated[str, OPTIONAL_NAME] = ""
    """Task or pipeline to submit, in class P5. The launch lasts until the task finishes."""
    task_arguments: str = ""
    """The task's arguments as JSON, such as '{"days": 7}'. Every role can read them."""
    task_user: str = ""
    """The user whose state the task sees."""
    fan_out: bool = False
    """Run the task once for each user who has enabled it. The runs are spread over the interval, and have the job's
    priority class. Such a job is called a loop."""
    environment: StringMap = field(default=(), repr=False)
    """Extra environment variables. The API redacts the values, but the masters store them and backups contain them."""
    secret_files: StringMap = ()
    """Variables read from files on the worker at each start, so the masters never see the values: { API_KEY =
    "/run/secrets/key" }."""
    secret_variables: StringMap = ()
    """Variables copied from the worker's own environment: { API_KEY = "BILLING_API_KEY" }."""
    timeout_s: Annotated[float, Range(0.1, 30 * DAY_S)] = 300.0
    """Stop a run that takes longer."""
    working_directory: Annotated[str, PATH] = ""
    """Working directory, absolute or relative to the worker's. "~" is the home of the job's user."""
    user: Annotated[str, NO_NUL] = ""
    """Operating system user to run as; empty for the worker's own. Switching requires a worker running as root.
    "root" gets root's privileges, and needs a worker with allow_root_jobs."""
    memory_bytes_max: Annotated[int, Range(0, 1 << 44)] = 0
    """Memory limit per process; 0 for none."""
    cpu_s_max: Annotated[float, Range(0, 30 * DAY_S)] = 0.0
    """CPU time limit per process; 0 for none."""
    open_files_max: Annotated[int, Range(0, 1_048_576)] = 0
    """Open file limit per process; 0 for none."""
    required_labels: StringMap = ()
    """Labels that a worker needs to own, back up or run the job. { hostname = "web1" } keeps it on one server."""
    every_machine: bool = False
    """Run on every machine that has a matching worker. Each gets a job ID@MACHINE, with its own history."""
    jitter_s: Annotated[float, Range(0, DAY_S)] = 0.0
    """Upper limit of a fixed start delay derived from the job id. It spreads out jobs that share a schedule."""
    overlap: OverlapPolicy = OverlapPolicy.SKIP
    """What to do if the previous run is still active. "cancel_previous" waits for that run to stop."""
    overlap_limit: Annotated[int, Range(1, 1000)] = 10
    """Most concurrent runs with "allow", or waiting runs with "queue". Further launches are skipped."""
    catch_up: CatchUpPolicy = CatchUpPolicy.LATEST
    """Which missed runs to start after an outage. A run is missed if it is later than start_deadline_s."""
    catch_up_window_s: Annotated[float, Range(0.1, 366 * DAY_S)] = 3600.0
    """How far back "all" looks. "latest" has no age limit."""
    catch_up_limit: Annotated[int, Range(1, 1000)] = 10
    """Most launches that "all" makes."""
    start_deadline_s: Annotated[float, Range(0.1, 30 * DAY_S)] = 60.0
    """How late a launch may start. Waiting for an earlier run or in a catch-up queue does not count."""
    # A stored job without this field has ON_LOST, so only files and requests use `default_retry`.
    retry: Annotated[RetryPolicy, DefaultFrom("task", default_retry)] = RetryPolicy.ON_LOST
    """The default is "never" for a command or a function, and "on_lost" for a task.
    "on_lost" retries when the worker is lost or shut down; "on_failure" also retries failures and timeouts. With
    "never", a launch starts at most once, and a run goes on while its worker is cut off from the masters."""
    attempts_max: Annotated[int, Range(1, 100)] = 3
    """Total attempts per scheduled time."""
    retry_backoff_s: Annotated[float, Range(0.01, DAY_S)] = 1.0
    """Delay before the first retry. It doubles each time, with 10% jitter. Attempts that never started retry at
    once."""
    retry_backoff_s_max: Annotated[float, Range(0.01, DAY_S), Compare("at least", "retry_backoff_s")] = 300.0
    """Longest delay between attempts."""
    alert_channel: Annotated[str, OPTIONAL_NAME] = ""
    """The [alerts.channels.NAME] that hears of this job's failures, instead of the channels of cron_jobs_failing."""
    description: str = ""
    """Free-form description."""

    @property
    def jitter_ms(self) -> int:
        """The job's fixed start delay, derived from its id and less than `jitter_s`."""
        below_ms = round(self.jitter_s * 1_000)
        return key_hash(self.id) % below_ms if below_ms > 0 else 0


@dataclass(frozen=True, slots=True)
class SkippedInterval:
    """An interval whose scheduled times are never launched. See types.proto for the fields."""

    until_ms: WallMs
    schedule: str
    time_zone: str
    reason: str


@dataclass(frozen=True, slots=True)
class CronJob:
    """A job's definition, workers and scheduling progress. See types.proto for the fields."""

    spec: CronJobSpec
    owner: str = ""
    standbys: tuple[str, ...] = ()
    paused: bool = False
    source: str = API_SOURCE
    decided_until_ms: WallMs = UNSET_MS
    created_ms: WallMs = UNSET_MS
    updated_ms: WallMs = UNSET_MS
    generation: int = 0
    skipped_intervals: tuple[SkippedInterval, ...] = ()
    """Periods whose scheduled times a pause or a schedule change has skipped, for the leader to add to the history.

    Invariant: their end times are ascending and later than `decided_until_ms`.
    """
    reached_ms: WallMs = UNSET_MS
    """The highest `closed_until_ms` before the clock was set back; unset if it never was.

    Scheduled times up to this one may already have had a launch.
    """
    rewinds: int = 0
    """Number of times that `decided_until_ms` was moved back because the clock was set back.

    It is used to give a new launch key to a scheduled time that recurs.
    """
    job_set: str = ""
    parent: str = ""
    machine: str = ""

    @property
    def id(self) -> str:
        """The job's name."""
        return self.spec.id

    @property
    def closed_until_ms(self) -> WallMs:
        """The time up to which the schedule can create no more launches.

        Every scheduled time up to it has been launched, is recorded as not launched, or is in a skipped interval.
        """
        return self.skipped_intervals[-1].until_ms if self.skipped_intervals else self.decided_until_ms


@dataclass(frozen=True, slots=True)
class LaunchAttempt:
    """A past attempt of a retried launch. See types.proto for the fields."""

    attempt: int
    worker: str
    state: LaunchState
    reason: str = ""
    started_ms: WallMs = UNSET_MS
    finished_ms: WallMs = UNSET_MS
    exit_status: int = 0


@dataclass(frozen=True, slots=True)
class Launch:
    """The record of one scheduled time or manual trigger, whether or not it ran. See types.proto for the fields."""

    job_id: str
    scheduled_at_ms: WallMs
    attempt: int = 1
    worker: str = ""
    state: LaunchState = LaunchState.COMMITTED
    trigger: LaunchTrigger = LaunchTrigger.SCHEDULE
    reason: str = ""
    committed_ms: WallMs = UNSET_MS
    started_ms: WallMs = UNSET_MS
    finished_ms: WallMs = UNSET_MS
    exit_status: int = 0
    output: bytes = field(default=b"", repr=False)
    cause: str = ""
    due_ms: WallMs = UNSET_MS
    not_before_ms: WallMs = UNSET_MS
    cancel_reason: str = ""
    earlier_attempts: tuple[LaunchAttempt, ...] = ()
    timeout_without_lease_s: float = 0.0
    task_id: str = ""

    @property
    def key(self) -> tuple[str, WallMs]:
        """The launch's unique key: (job id, scheduled time in Unix milliseconds)."""
        return (self.job_id, self.scheduled_at_ms)

    @property
    def attempts_counted(self) -> int:
        """The number of attempts, including the current one and excluding declined ones."""
        # Without a worker, `attempt` refers to an attempt that was declined or is already in `earlier_attempts`.
        return len(self.earlier_attempts) + (self.attempt > 0 and self.worker != "")

    @property
    def has_started(self) -> bool:
        """Whether a worker has reported the start of any attempt."""
        return self.lateness_ms is not None

    @property
    def lateness_ms(self) -> int | None:
        """The delay from the due time to the first start, or None if not started. Clock skew can make it negative."""
        times = [attempt.started_ms for attempt in self.earlier_attempts] + [self.started_ms]
        started_ms = next((time_ms for time_ms in times if time_ms), None)
        return None if started_ms is None else started_ms - (self.due_ms or self.scheduled_at_ms)
