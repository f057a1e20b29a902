"""Format jobs, upcoming times and launches for the terminal."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, tzinfo

from coordinator.api import records
from coordinator.api.conversion import to_proto
from coordinator.common.console.formatting import NOTHING, age, ahead, duration, local_time, names, size, word
from coordinator.common.console.output import join_sections
from coordinator.common.console.session import now_unix_ms
from coordinator.common.console.table import Column, facts, paragraph, table
from coordinator.common.model import WallMs
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.schedule.daylight_saving import DAY_S, clock_note, next_clock_note
from coordinator.common.schedule.parser import Schedule, compile_schedule, load_zone, split_zone
from coordinator.features.cron.codec import job_spec_from_proto

COLUMNS = (
    Column("JOB"),
    Column("SCHEDULE"),
    Column("CLASS"),
    Column("OWNER"),
    Column("STANDBYS", wrap=True),
    Column("NEXT", right=True),
    Column("NOW", wrap=True),
    Column("LAST", wrap=True),
    Column("LATE", right=True),
)
LAUNCH_COLUMNS = (
    Column("JOB"),
    Column("SCHEDULED AT"),
    Column("TRY", right=True),
    Column("WORKER"),
    Column("STATE"),
    Column("LATE", right=True),
    Column("TOOK", right=True),
    Column("WHY", wrap=True),
)
NOTE_DAYS = 366
"""How far ahead `cron show` searches for a daylight saving transition."""
OPEN = (
    "waiting",
    "committed",
    "running",
)
"""States of launches that have not ended."""

# Jobs


def last_text(view: records.CronJobView, now_ms: int) -> str:
    """Format the state and age of the last finished run, or of the latest launch if none has finished."""
    if not view.latest:
        return NOTHING
    last = view.last_ended if view.last_ended else view.latest
    return f"{word(last.state)} {age(due_ms(last), now_ms)} ago"


def now_text(view: records.CronJobView, now_ms: int) -> str:
    """Summarize unfinished launches, for example "2 running, 1 waiting", and any wait for a worker."""
    parts = [(view.running, "running"), (view.waiting, "waiting")]
    text = [f"{count} {state}" for count, state in parts if count]
    if view.starved_since_unix_ms is not None:
        text.append(f"no worker for {age(view.starved_since_unix_ms, now_ms)}: {view.starved_reason}")
    return ", ".join(text) or NOTHING


def late_text(view: records.CronJobView) -> str:
    """Format the start delay of the most recently started launch."""
    return _late(view.lateness_ms) if view.lateness_ms is not None else NOTHING


def _late(late_ms: int) -> str:
    # The start time comes from the worker's clock, which may be slightly behind the leader's.
    return duration(max(0, late_ms) / 1_000)


def next_text(view: records.CronJobView, now_ms: int, cron_paused: bool = False) -> str:
    """Format the time until the next launch."""
    if view.job.paused or cron_paused:
        return "paused"
    return ahead(view.next_unix_ms[0], now_ms) if view.next_unix_ms else NOTHING


def owner_text(job: records.CronJob) -> str:
    """Format where a job runs."""
    return "every machine" if job.spec.every_machine else job.owner or NOTHING


def jobs_text(response: records.ListJobsResponse) -> str:
    """Format the job list as a table."""
    now_ms = now_unix_ms()
    rows = [
        [
            view.job.spec.id,
            view.job.spec.schedule,
            f"P{view.job.spec.priority_class}",
            owner_text(view.job),
            names(view.job.standbys),
            next_text(view, now_ms, response.cron_paused),
            now_text(view, now_ms),
            last_text(view, now_ms),
            late_text(view),
        ]
        for view in response.jobs
    ]
    text = table(COLUMNS, rows) if rows else "no jobs; create them with `clusterctl cron apply FILE`"
    if response.cron_paused:
        text = join_sections("all schedules are paused; `clusterctl cron resume --all` resumes them", text)
    return text


def job_text(view: records.CronJobView, cron_paused: bool = False) -> str:
    """Format a job's non-empty fields and upcoming times."""
    job, spec = view.job, view.job.spec
    paused = "yes" if job.paused else "no"
    if cron_paused:
        paused += "; all schedules are paused until `clusterctl cron resume --all`"
    optional = [
        ("description", spec.description),
        *_run_facts(spec),
        ("required labels", _pairs(spec.required_labels)),
        ("alert channel", spec.alert_channel),
        ("set", job.job_set),
        ("copy of", job.parent),
    ]
    described = facts(
        [
            ("job", f"{spec.id} (P{spec.priority_class}, from {job.source or 'unknown'})"),
            ("schedule", f"{spec.schedule} ({zone_name(spec)})"),
            *[(name, value) for name, value in optional if value],
            ("owner", owner_text(job)),
            ("standbys", names(job.standbys)),
            ("paused", paused),
            ("now", now_text(view, now_unix_ms())),
            ("last", _last(view)),
            *_policy_facts(spec),
            ("changed", local_time(job.updated_unix_ms)),
        ]
    )
    return join_sections(described, next_times_text(view, cron_paused))


def _last(view: records.CronJobView) -> str:
    now_ms = now_unix_ms()
    text = last_text(view, now_ms)
    if view.last_ended and view.latest != view.last_ended:
        text += f"; the latest launch: {word(view.latest.state)} {age(due_ms(view.latest), now_ms)} ago"
    return f"{text}; last start was {late_text(view)} late" if view.lateness_ms is not None else text


def _run_facts(spec: records.CronJobSpec) -> list[tuple[str, str]]:
    limits = [
        ("memory", spec.memory_bytes_max and size(spec.memory_bytes_max)),
        ("CPU time", spec.cpu_s_max and duration(spec.cpu_s_max)),
        ("open files", spec.open_files_max and str(spec.open_files_max)),
    ]
    return [
        ("runs", shlex.join(spec.command) if spec.command else spec.python),
        ("submits", f"{spec.task} {spec.task_arguments}".strip()),
        ("task user", "each user who has enabled the loop" if spec.fan_out else spec.task_user),
        ("environment", _pairs(spec.environment)),
        ("secret files", _pairs(spec.secret_files)),
        ("secret variables", _pairs(spec.secret_variables)),
        ("working directory", spec.working_directory),
        ("user", spec.user),
        ("limits", ", ".join(f"{what} {limit}" for what, limit in limits if limit)),
        ("timeout", duration(spec.timeout_s)),
    ]


def _policy_facts(spec: records.CronJobSpec) -> list[tuple[str, str]]:
    overlap = word(spec.overlap)
    if spec.overlap == "allow":
        overlap += f", at most {spec.overlap_limit} at once"
    elif spec.overlap == "queue":
        overlap += f", at most {spec.overlap_limit} queued"
    catch_up = word(spec.catch_up)
    if spec.catch_up == "all":
        catch_up += f", within {duration(spec.catch_up_window_s)}, at most {spec.catch_up_limit}"
    retry = word(spec.retry)
    if spec.retry != "never":
        retry += f", at most {spec.attempts_max} attempts, backoff {duration(spec.retry_backoff_s)}, doubling"
        retry += f" up to {duration(spec.retry_backoff_s_max)}"
    jitter = "none"
    if spec.jitter_s:
        jitter_s = job_spec_from_proto(to_proto(spec)).jitter_ms / 1_000
        jitter = f"starts {duration(jitter_s)} after each scheduled time (at most {duration(spec.jitter_s)})"
    return [
        ("jitter", jitter),
        ("overlap", overlap),
        ("catch-up", f"{catch_up}; may start {duration(spec.start_deadline_s)} late"),
        ("retry", retry),
    ]


def _pairs(pairs: Mapping[str, str]) -> str:
    return ", ".join(f"{name}={value}" for name, value in sorted(pairs.items()))


# Next times


def next_times_text(view: records.CronJobView, cron_paused: bool = False) -> str:
    """Format upcoming times in the job's zone and in UTC, with daylight saving notes."""
    if not view.next_unix_ms:
        return "no next time" + (" while it is paused" if view.job.paused or cron_paused else "")
    spec, now_ms = view.job.spec, now_unix_ms()
    schedule, zone = _schedule(spec)
    columns = [Column("NEXT, UTC")]
    rows = [[_day_and_time(at, UTC)] for at in view.next_unix_ms]
    if zone is not None and zone_name(spec) != "UTC":
        columns.insert(0, Column(f"NEXT, {zone_name(spec)}"))
        rows = [[_day_and_time(at, zone), *row] for at, row in zip(view.next_unix_ms, rows, strict=True)]
    columns.append(Column("IN", right=True))
    notes = [clock_note(schedule, WallMs(at)) if schedule else "" for at in view.next_unix_ms]
    for at, row in zip(view.next_unix_ms, rows, strict=True):
        row.append(ahead(at, now_ms).removeprefix("in "))
    if any(notes):
        columns.append(Column("NOTE", wrap=True))
        for row, note in zip(rows, notes, strict=True):
            row.append(note)
    text = table(columns, rows)
    last = WallMs(view.next_unix_ms[-1])
    later = next_clock_note(schedule, last, WallMs(last + NOTE_DAYS * DAY_S * 1_000)) if schedule else None
    if later is not None and not any(notes):
        text = join_sections(text, paragraph(f"{_day_and_time(later[0], zone)}: {later[1]}", "later, "))
    return text


def zone_name(spec: records.CronJobSpec) -> str:
    """Return a job's time zone. One in its schedule takes precedence."""
    return split_zone(spec.schedule)[0] or spec.time_zone


def _schedule(spec: records.CronJobSpec) -> tuple[Schedule | None, tzinfo | None]:
    """Return the schedule and zone, or (None, None) if this client's parser or time zone database lacks support."""
    try:
        return compile_schedule(spec.schedule, spec.time_zone), load_zone(zone_name(spec))
    except InvalidRequest:
        return None, None


def _day_and_time(at_unix_ms: int, zone: tzinfo | None) -> str:
    text = local_time(at_unix_ms, zone)
    return text.removesuffix("+00:00") if zone is UTC else text


# Launches


def due_ms(launch: records.Launch) -> int:
    """Return a launch's intended start time, from which lateness is measured."""
    return launch.due_unix_ms or launch.scheduled_at_unix_ms


def launches_table(launches: Iterable[records.Launch]) -> str:
    """Format launches as a table with one row per attempt."""
    rows = [row for launch in launches for row in _launch_rows(launch)]
    return table(LAUNCH_COLUMNS, rows) if rows else "no launches"


def _launch_rows(launch: records.Launch) -> Iterator[list[str]]:
    """Yield one row per attempt, newest first."""
    key_cells = [launch.job_id, local_time(launch.scheduled_at_unix_ms)]
    attempt = str(launch.attempt) if launch.worker else NOTHING
    yield [*key_cells, attempt, *_attempt_cells(launch, launch, "; ".join(_reasons(launch)))]
    for earlier in reversed(launch.earlier_attempts):
        yield [*key_cells, str(earlier.attempt), *_attempt_cells(launch, earlier, _failure(earlier))]


def _attempt_cells(launch: records.Launch, attempt: records.Launch | records.LaunchAttempt, reason: str) -> list[str]:
    ran = attempt.started_unix_ms != 0
    late_ms = attempt.started_unix_ms - due_ms(launch)
    took_ms = attempt.finished_unix_ms - attempt.started_unix_ms
    return [
        attempt.worker or NOTHING,
        word(attempt.state),
        _late(late_ms) if ran else NOTHING,
        duration(took_ms / 1_000) if ran and attempt.finished_unix_ms else NOTHING,
        reason or NOTHING,
    ]


def _reasons(launch: records.Launch) -> Iterator[str]:
    if launch.trigger == "manual":
        yield "manual trigger"
    # Until a retry ends, `reason` may describe the previous attempt, which has its own row.
    is_retrying = launch.state in OPEN and len(launch.earlier_attempts) > 0
    failure = "" if is_retrying else _failure(launch)
    if failure:
        yield failure
    if launch.state == "waiting" and launch.not_before_unix_ms:
        yield f"attempt {launch.attempt + 1} not before {local_time(launch.not_before_unix_ms)[11:]}"
    elif launch.state == "waiting" and is_retrying:
        yield f"attempt {launch.attempt + 1} pending"
    if launch.cancel_reason and launch.cancel_reason not in failure:
        yield f"cancellation requested: {launch.cancel_reason}"


def _failure(attempt: records.Launch | records.LaunchAttempt) -> str:
    exit_status = f"exit status {attempt.exit_status}"
    has_status = attempt.state == "failed" and attempt.exit_status != 0
    status = [exit_status] if has_status and exit_status not in attempt.reason else []
    return "; ".join([*filter(None, [attempt.reason]), *status])
