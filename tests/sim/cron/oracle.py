"""The invariants of the cron world, checked against the log entries and the processes that really ran.

Scheduled times. The log decides a job's times in ascending order. Each decision must be for the very next time in the
reference calendar (calendar.py, not the code under test), so no time is omitted, duplicated or invented. A summary
record must state the correct count and first time. Times that are undecided when a pause ends, or when the schedule or
zone changes, are decided next, by the calendar that applied to them. They are skipped with that reason, never launched.
After a clock was set back, a job may start again from the present. At the end, none waits for the clock to catch up.

Timing. A launch is committed at most `COMMIT_AHEAD_MS` plus 0.1 s before it is due, and never starts early. After its
start deadline, only the catch-up policy may launch it. A late launch that is queued without catch-up is queued within
its deadline. A job that catches up misses a time only through a catch-up plan, which is made while one of its workers
serves. Times that come due while none serves stay undecided.

Starts. A token starts at most once. With NEVER, at most one process starts per scheduled time across all workers. A
process starts only for a committed intent, on the worker that the intent names.

Results. A run is a success only if its process succeeded and its worker held the lease throughout or no retry
could follow it. A pause or an edit never stops a run. A launch that is not known to have started gets no further
attempt while it is paused.

Overlap. Unless the overlap policy is ALLOW, at most one run of a job counts at a time. A run counts from its start
until it ends or, if it needs the lease, until that does. (A run that no longer counts may be in its grace period, or
belong to a paused or dead agent.) Forced manual launches are exempt.

Starvation. A launch is abandoned for lack of a slot only if no worker of its job was seen to have a free one.

Liveness. In a healthy cluster a launch starts within LATE_S_MAX of its time, unless it waited for an earlier launch or
a free slot. No time is missed later than LIVE_S_MAX after the last fault. At the end, no launch is stuck.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING

from coordinator.api.v1 import command_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import (
    COMMIT_AHEAD_MS,
    CatchUpPolicy,
    CronJobSpec,
    Launch,
    LaunchState,
    LaunchTrigger,
    OverlapPolicy,
    RetryPolicy,
)
from coordinator.core.machine.state import NodeChanged, State, Transition
from coordinator.features.cron.machine.skipped import ALL_PAUSED, EDITED, JOB_PAUSED
from coordinator.features.cron.machine.tables import JOBS, LAUNCHES, LaunchChanged
from coordinator.features.cron.scheduler.commit_ahead import BATCH_WINDOW_MS
from tests.sim.cron.calendar import Calendar
from tests.sim.cron.jobs import SLICE_S

if TYPE_CHECKING:
    from tests.sim.cron.worker import Run, Token
    from tests.sim.cron.world import World

LATE_S_MAX = 0.1
CLOCK_S = 0.001
"""The resolution of the simulated wall clocks."""
FED_S_MAX = 10.0
"""How long a worker may have a free slot without the leader knowing: three heartbeats."""
LIVE_S_MAX = 30.0
"""Time after the last fault for workers to find the leader, be admitted, and resume the waiting work."""
COMMIT_MS_MAX = 2_000
"""Maximum time from a decision to its commit."""
SUMMARY_COUNT = re.compile(r"this record covers (more than )?(\d+) times since (\S+)")

Key = tuple[str, int]


@lru_cache(maxsize=512)
def _calendar(expression: str, zone: str, from_ms: int, until_ms: int) -> Calendar:
    return Calendar(expression, zone, from_ms, until_ms)


@dataclass(slots=True)
class Past:
    """A period up to `until_ms` whose scheduled times must no longer be launched."""

    until_ms: int
    calendar: Calendar
    reason: str


@dataclass(slots=True)
class Book:
    """The decisions that the log has made for one job."""

    spec: CronJobSpec
    calendar: Calendar
    decided_until_ms: int
    reached_ms: int = 0
    is_paused: bool = False
    past: list[Past] = field(default_factory=list)
    launched: list[int] = field(default_factory=list)
    recorded: dict[int, LaunchState] = field(default_factory=dict)

    def close(self, time_ms: int, reason: str) -> None:
        """Forbid launches of the scheduled times up to `time_ms`."""
        self.past.append(Past(time_ms, self.calendar, reason))

    def undecided(self, until_ms: int) -> list[tuple[int, str]]:
        """Return the undecided times up to `until_ms` in order, each with the reason to skip it, if any."""
        found: list[tuple[int, str]] = []
        after_ms = self.decided_until_ms
        for past in self.past:
            times = past.calendar.between(after_ms, min(past.until_ms, until_ms))
            found += [(time_ms, past.reason) for time_ms in times]
            after_ms = max(after_ms, past.until_ms)
        return found + [(time_ms, "") for time_ms in self.calendar.between(after_ms, until_ms)]

    def next_undecided(self) -> int | None:
        """Return the first undecided time."""
        closed_ms = max((past.until_ms for past in self.past), default=0)
        first = next(iter(self.undecided(closed_ms)), None)
        return first[0] if first is not None else self.calendar.next_after(max(self.decided_until_ms, closed_ms))


class Oracle:
    """Checks every log entry and every process start."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._ahead_ms = COMMIT_AHEAD_MS + BATCH_WINDOW_MS
        self._from_ms = world.true_ms - 2 * 3_600_000
        self._until_ms = world.true_ms + round(SLICE_S * 1_000) + 4 * 3_600_000
        self.books: dict[str, Book] = {}
        self.launches: dict[Key, Launch] = {}
        """The latest version of every launch, including those pruned from the state."""
        self.worker_of: dict[Token, str] = {}
        """The worker of every committed attempt."""
        self.given_up_at: dict[Token, float] = {}
        self.runs: dict[Token, Run] = {}
        self._starts: dict[Key, int] = {}
        self._forced: set[Key] = set()
        self._committed_in_pause: set[Token] = set()
        self._waited: set[Key] = set()
        self._due_at: dict[Key, float] = {}
        """When each launch that was committed ahead is due, by the clock of the leader that committed it."""
        self._ceased_at: dict[str, float] = {}
        """When each worker that has stopped serving was last seen to serve."""
        self._is_all_paused = False
        self.late_s: list[float] = []
        self.live_from_ms = 0
        """No scheduled time after this may be missed. 0 until the last fault ends."""

    # Entries

    def take(self, command: command_pb2.Command, before: State, transition: Transition, wall: WallMs) -> None:
        """Check a log entry."""
        operation = command.WhichOneof("operation") or ""
        if not transition.result.HasField("applied"):
            self._world.counts[f"refused {operation}"] += 1
            return
        self._world.counts[operation] += 1
        state = transition.state
        match operation:
            case "apply_job":
                self._on_job(state, command.apply_job.spec.id)
            case "delete_job":
                self._on_deleted(command.delete_job.job_id)
            case "set_job_paused":
                self._on_paused(command.set_job_paused.job_id, command.set_job_paused.paused, state.time_ms)
            case "change_settings":
                self._on_settings(command.change_settings.settings.cron_paused, state.time_ms)
            case "commit_launch":
                self._on_commit(command.commit_launch, wall)
            case "record_no_launch":
                self._on_record(command.record_no_launch, before)
            case "reset_watermark":
                self._on_reset(command.reset_watermark, wall)
            case "finish_launch":
                self._on_finish(command.finish_launch)
            case _:
                pass
        for change in transition.changes:
            if isinstance(change, LaunchChanged):
                self._on_launch(change)
            elif isinstance(change, NodeChanged) and change.before is not None and change.before.is_serving:
                self._ceased_at[change.before.id] = self._world.time.now

    def _on_job(self, state: State, job_id: str) -> None:
        spec, book = JOBS.of(state)[job_id].spec, self.books.get(job_id)
        if book is None:
            self.books[job_id] = Book(spec, self._calendar_of(spec), state.time_ms)
        elif book.spec != spec:
            if (book.spec.schedule, book.spec.time_zone) != (spec.schedule, spec.time_zone):
                why = "all jobs were paused" if self._is_all_paused else "the schedule was changed"
                book.close(state.time_ms, "the job was paused" if book.is_paused else why)
            book.spec, book.calendar = spec, self._calendar_of(spec)

    def _on_deleted(self, job_id: str) -> None:
        """Forget a deleted job. Its runs continue to their end, but no longer count."""
        del self.books[job_id]
        for token, run in self.runs.items():
            if token[0] == job_id and run.ended_at is None:
                self.given_up_at[token] = self._world.time.now

    def _calendar_of(self, spec: CronJobSpec) -> Calendar:
        return _calendar(spec.schedule, spec.time_zone, self._from_ms, self._until_ms)

    def _on_paused(self, job_id: str, is_paused: bool, time_ms: int) -> None:
        book = self.books[job_id]
        if book.is_paused and not is_paused:
            book.close(time_ms, "the job was paused")
        book.is_paused = is_paused

    def _on_settings(self, is_paused: bool, time_ms: int) -> None:
        if self._is_all_paused and not is_paused:
            for book in self.books.values():
                if not book.is_paused:
                    book.close(time_ms, "all jobs were paused")
        self._is_all_paused = is_paused

    def _on_reset(self, reset: command_pb2.ResetWatermark, wall: WallMs) -> None:
        """Check that a job repeats times only if the clock is well behind, and passes over no new ones."""
        book = self.books[reset.job_id]
        closed_ms = max([book.decided_until_ms, *(past.until_ms for past in book.past)])
        book.reached_ms = max(book.reached_ms, closed_ms)
        assert reset.until_unix_ms <= book.reached_ms, f"{reset.job_id} passes over undecided times"
        if reset.until_unix_ms < closed_ms:
            repeated = book.calendar.between(reset.until_unix_ms, closed_ms)
            is_behind = closed_ms - reset.until_unix_ms >= 30_000
            assert is_behind, f"{reset.job_id} goes back from {show(closed_ms)} at {show(wall)}"
            assert len(repeated) > 1, f"{reset.job_id} goes back to repeat only {repeated}"
        book.decided_until_ms = reset.until_unix_ms
        book.past = []
        book.recorded = {time_ms: state for time_ms, state in book.recorded.items() if time_ms <= reset.until_unix_ms}

    def _on_commit(self, commit: command_pb2.CommitLaunch, wall: WallMs) -> None:
        if commit.trigger == LaunchTrigger.MANUAL.value:
            return
        book = self.books[commit.job_id]
        scheduled_at_ms = commit.scheduled_at_unix_ms
        is_paused = book.is_paused or self._is_all_paused
        assert not is_paused, f"{commit.job_id} is launched and paused"
        why_not = self._decide_next(commit.job_id, book, scheduled_at_ms)
        assert not why_not, f"{_name(commit)} is launched, and {why_not}"
        book.launched.append(scheduled_at_ms)
        due_ms = commit.due_unix_ms or scheduled_at_ms
        is_within_jitter = 0 <= due_ms - scheduled_at_ms <= round(book.spec.jitter_s * 1_000)
        assert is_within_jitter, f"{_name(commit)} is due {due_ms - scheduled_at_ms} ms later"
        ahead_ms = self._ahead_ms if commit.worker else 0
        assert wall >= due_ms - ahead_ms, f"{_name(commit)} is committed {due_ms - wall} ms before its time"
        if wall < due_ms and self._world.leader is not None:
            left_s = (due_ms - self._world.leader.master.wall) / 1_000
            self._due_at[(commit.job_id, scheduled_at_ms)] = self._world.time.now + left_s
            self._world.counts["committed ahead"] += 1
        deadline_ms = due_ms + round(book.spec.start_deadline_s * 1_000)
        if commit.not_before_unix_ms > deadline_ms:
            assert book.spec.catch_up is not CatchUpPolicy.NONE, f"{_name(commit)} is caught up with policy none"
            starved = "no worker could run it" in commit.reason
            self._world.counts["caught up with once a worker served" if starved else "caught up"] += 1
        elif commit.not_before_unix_ms:
            assert wall <= deadline_ms + COMMIT_MS_MAX, f"{_name(commit)} was old when it was given a turn in time"
            self._world.counts["late, in turn"] += 1
        else:
            late_s = (wall - due_ms) / 1_000
            assert late_s <= book.spec.start_deadline_s, f"{_name(commit)} is committed {late_s:.3f} s late"

    def _decide_next(self, job_id: str, book: Book, scheduled_at_ms: int) -> str:
        """Check that this time is the next to decide. Return why it must not be launched, or an empty string."""
        expected, times = book.next_undecided(), book.undecided(scheduled_at_ms)
        assert scheduled_at_ms == expected, (
            f"{job_id}: {show(scheduled_at_ms)} is decided, due next is {show(expected)}"
            f" after {show(book.decided_until_ms)}"
        )
        self._has_decided(book, scheduled_at_ms)
        return times[0][1]

    def _has_decided(self, book: Book, scheduled_at_ms: int) -> None:
        book.decided_until_ms = scheduled_at_ms
        book.past = [past for past in book.past if past.until_ms > scheduled_at_ms]

    def _on_record(self, record: command_pb2.RecordNoLaunch, before: State) -> None:
        book, scheduled_at_ms = self.books[record.job_id], record.scheduled_at_unix_ms
        assert record.reason, f"{_name(record)} is not launched and nobody says why"
        if record.state == LaunchState.MISSED.value and book.spec.catch_up is not CatchUpPolicy.NONE:
            self._check_planned(record, before)
        shared = SUMMARY_COUNT.search(record.reason)
        if shared is None:
            for time_ms in (*record.earlier_unix_ms, scheduled_at_ms):
                self._check_reasons(record, {self._decide_next(record.job_id, book, time_ms)})
                book.recorded[time_ms] = LaunchState(record.state)
            return
        assert not record.earlier_unix_ms, f"{_name(record)} stands for many times, and so do others"
        undecided = book.undecided(scheduled_at_ms)
        self._check_reasons(record, {why_not for _, why_not in undecided})
        times = [time_ms for time_ms, _ in undecided]
        assert times, f"{_name(record)} stands for times that are none: {record.reason}"
        assert times[-1] == scheduled_at_ms, f"{_name(record)} is no scheduled time"
        first_ms = round(datetime.fromisoformat(shared[3]).timestamp() * 1_000)
        assert first_ms == times[0], f"{_name(record)} leaves out {show(times[0])}: {record.reason}"
        count = int(shared[2])
        is_counted = len(times) > count if shared[1] else len(times) == count
        assert is_counted, f"{_name(record)} stands for {len(times)} times: {record.reason}"
        self._world.counts["shared records"] += 1
        self._has_decided(book, scheduled_at_ms)

    def _check_planned(self, record: command_pb2.RecordNoLaunch, before: State) -> None:
        """Check that a job with catch-up does not miss a time merely because no worker was serving."""
        assert "of the missed times" in record.reason, f"{_name(record)} is missed without a plan: {record.reason}"
        job, now = JOBS.of(before)[record.job_id], self._world.time.now
        served_at = [
            now if name in before.nodes and before.nodes[name].is_serving else self._ceased_at.get(name, 0.0)
            for name in (job.owner, *job.standbys)
        ]
        is_lately = now - max(served_at) <= COMMIT_MS_MAX / 1_000
        assert is_lately, f"{_name(record)} is missed while no worker serves: {record.reason}"

    def _check_reasons(self, record: command_pb2.RecordNoLaunch, why_not: set[str]) -> None:
        """Check that all times of a record share one reason, and that the record states it."""
        assert len(why_not) <= 1, f"{_name(record)} stands for times that were left out for {sorted(why_not)}"
        reason = next(iter(why_not), "")
        if reason:
            assert record.reason.startswith(reason), f"{_name(record)}: {reason}, recorded is {record.reason}"
            assert record.state == LaunchState.SKIPPED.value, f"{_name(record)} is no mishap: {record.reason}"
            self._world.counts[f"recorded: {reason}"] += 1

    def _on_finish(self, finish: command_pb2.FinishLaunch) -> None:
        run = self.runs.get((finish.job_id, finish.scheduled_at_unix_ms, finish.attempt))
        if run is not None and finish.state == LaunchState.CANCELLED.value:
            assert finish.started_unix_ms, f"{_name(finish)} is cancelled before its start, and has started"
            assert finish.reason not in (JOB_PAUSED, ALL_PAUSED, EDITED), f"{_name(finish)} is stopped: {finish.reason}"
        if finish.state != LaunchState.SUCCEEDED.value:
            return
        assert run is not None, f"{_name(finish)} succeeded and was never started"
        assert run.ended_at is not None, f"{_name(finish)} succeeded and still runs"
        assert run.state == finish.state, f"{_name(finish)} succeeded and did not"
        is_leased = run.lease_lost_at is None or run.lease_lost_at >= run.ended_at
        assert is_leased, f"{_name(finish)} is a success after its lease"

    def _on_launch(self, change: LaunchChanged) -> None:
        before, after = change.before, change.after
        key: Key = (after.job_id, int(after.scheduled_at_ms))
        self.launches[key] = after
        job_id, scheduled_at_ms = key
        if before is None and after.trigger is LaunchTrigger.MANUAL and after.worker:
            self._forced.add(key)
        if after.state is LaunchState.WAITING:
            self._waited.add(key)
        if after.attempt and after.worker:
            self.worker_of[(job_id, scheduled_at_ms, after.attempt)] = after.worker
        if after.state.has_ended and after.state not in (LaunchState.SUCCEEDED, LaunchState.FAILED):
            assert after.reason, f"{job_id} at {show(scheduled_at_ms)} ended as {after.state.name} without a reason"
        if before is not None and after.state is LaunchState.MISSED and "has no free slot" in after.reason:
            self._check_starved(job_id, scheduled_at_ms)
        if after.state.has_ended:
            self._world.counts[f"ended {after.state.name}"] += 1
        book = self.books.get(job_id)
        is_next = before is not None and before.attempt != after.attempt
        if is_next and self._is_paused(job_id):
            self._committed_in_pause.add((job_id, scheduled_at_ms, after.attempt))
        if book is not None and is_next and after.attempt > 1:
            limit = 1 if book.spec.retry is RetryPolicy.NEVER else book.spec.attempts_max
            count = after.attempts_counted
            assert count <= limit, f"{job_id} at {show(scheduled_at_ms)}: attempt {count} of {limit}"

    def _check_starved(self, job_id: str, scheduled_at_ms: int) -> None:
        world, job = self._world, JOBS.of(self._world.state)[job_id]
        for name in (job.owner, *job.standbys):
            process = world.workers[name].process if name in world.workers else None
            is_there = process is not None and process.is_well() and not process.is_paused and name not in world.net.cut
            if process is None or not is_there or process.free_since is None or not world.state.nodes[name].is_serving:
                continue
            since = max(process.free_since, world.led_since)
            assert world.time.now - since <= FED_S_MAX, (
                f"{job_id} at {show(scheduled_at_ms)} is given up, and {name} had a free slot for"
                f" {world.time.now - since:.1f} s"
            )
        world.counts["starved"] += 1

    # Starts

    def started(self, run: Run) -> None:
        """Check a process that has started."""
        token, key = run.token, run.token[:2]
        first = self.runs.get(token)
        assert first is None, f"{_run_name(run)} starts twice, on {first and first.worker} and on {run.worker}"
        worker = self.worker_of.get(token)
        assert worker is not None, f"{_run_name(run)} starts on {run.worker} and was never committed"
        assert worker == run.worker, f"{_run_name(run)} starts on {run.worker}, not on {worker}"
        launch = self.launches[key]
        is_cancelled = launch.state is LaunchState.CANCELLED and launch.attempt == token[2]
        assert not is_cancelled, f"{_run_name(run)} starts after the log has it as cancelled"
        self._check_not_paused(run, launch)
        self._world.counts["started without need of the lease"] += not run.needs_lease
        self.runs[token] = run
        self._starts[key] = self._starts.get(key, 0) + 1
        if run.spec.retry == RetryPolicy.NEVER.value:
            assert self._starts[key] == 1, f"{_run_name(run)}: {self._starts[key]} starts with policy never"
        self._look_at_lateness(run)

    def _check_not_paused(self, run: Run, launch: Launch) -> None:
        """Check that an attempt which was committed during a pause starts only as the retry of a run."""
        is_retry_of_a_run = self._starts.get(run.token[:2], 0) > 0
        if run.token in self._committed_in_pause and launch.trigger is LaunchTrigger.SCHEDULE:
            is_paused = self._is_paused(launch.job_id)
            assert is_retry_of_a_run or not is_paused, f"{_run_name(run)} starts for the first time after its pause"

    def _is_paused(self, job_id: str) -> bool:
        return self._is_all_paused or (job_id in self.books and self.books[job_id].is_paused)

    def _look_at_lateness(self, run: Run) -> None:
        world, launch = self._world, self.launches[run.token[:2]]
        if world.leader is None or launch.trigger is not LaunchTrigger.SCHEDULE:
            return
        late_s = (world.leader.master.wall - launch.due_ms) / 1_000
        was_well = world.well_since <= world.time.now - late_s - 0.5
        has_waited = run.token[:2] in self._waited
        early_s = self._due_at.get(run.token[:2], 0.0) - world.time.now
        assert early_s < CLOCK_S or not was_well, f"{_run_name(run)} starts {early_s:.3f} s before it is due"
        if was_well and run.token[2] == 1 and not has_waited:
            assert late_s <= LATE_S_MAX, f"{_run_name(run)} starts {late_s:.3f} s late, and all was well"
            self.late_s.append(late_s)

    # Final checks

    def calm(self) -> None:
        """Record that the last fault has ended: all clocks are right and all nodes are up."""
        self.live_from_ms = self._world.true_ms + round(LIVE_S_MAX * 1_000)

    def check_end(self) -> None:
        """Check the final state after the quiet period."""
        world = self._world
        assert world.leader is not None, "there is no leader"
        now_ms = world.leader.master.wall
        for job_id, book in self.books.items():
            jitter_ms = round(book.spec.jitter_s * 1_000)
            due = book.next_undecided()
            assert due is None or due > now_ms - jitter_ms - 1_000, f"{job_id}: {show(due)} is not decided"
            passed_over = book.calendar.between(now_ms + 30_000, book.decided_until_ms)
            assert len(passed_over) <= 1, f"{job_id} has stopped until {show(book.decided_until_ms)}"
            missed = [
                time_ms
                for time_ms, state in book.recorded.items()
                if state is LaunchState.MISSED and time_ms > self.live_from_ms
            ]
            assert not missed, f"{job_id}: {show(missed[0])} is missed and all is well"
        for key, launch in self.launches.items():
            if not launch.state.has_ended and (key[0], WallMs(key[1])) in LAUNCHES.of(world.state):
                self._check_open(key, launch)
        self._check_overlaps()

    def _check_open(self, key: Key, launch: Launch) -> None:
        spec, now = self.books[key[0]].spec, self._world.time.now
        run = self.runs.get((*key, launch.attempt))
        if launch.state is LaunchState.WAITING:
            others = (it for it in self.launches.values() if it.job_id == key[0] and it.key != launch.key)
            waits_for_other = any(not it.state.has_ended for it in others) or self._world.is_starved
            is_time = launch.not_before_ms < self._world.true_ms - 60_000
            assert waits_for_other or not is_time, f"{key[0]} at {show(key[1])} waits for nothing"
            return
        since = now - (run.started_at if run is not None else now - 60.0)
        is_late = run is None and self._world.true_ms - launch.committed_ms > 60_000
        is_long = run is not None and since > max(spec.timeout_s, run.spec.timeout_s) + LIVE_S_MAX
        is_stuck = is_late or is_long
        assert not is_stuck, f"{key[0]} at {show(key[1])} is {launch.state.name} for good on {launch.worker}"

    def _check_overlaps(self) -> None:
        now = self._world.time.now
        by_job: dict[str, list[tuple[float, float, Run]]] = {}
        for token, run in self.runs.items():
            if run.spec.overlap == OverlapPolicy.ALLOW.value or token[:2] in self._forced:
                continue
            ends = (run.ended_at, run.lease_lost_at, self.given_up_at.get(token), now)
            end = min(moment for moment in ends if moment is not None)
            if end > run.started_at:
                by_job.setdefault(token[0], []).append((run.started_at, end, run))
        for job_id, spans in by_job.items():
            spans.sort(key=lambda span: span[0])
            for (_, first_end, first), (second_start, _, second) in pairwise(spans):
                assert second_start >= first_end, (
                    f"{job_id}: {show(first.token[1])}/{first.token[2]} on {first.worker} still runs when"
                    f" {show(second.token[1])}/{second.token[2]} starts on {second.worker}"
                )
                if first.ended_at is None or second_start < first.ended_at:
                    self._world.counts["beside a run that counts no more"] += 1


def show(time_ms: int | None) -> str:
    """Format a wall time."""
    return "never" if time_ms is None else f"{datetime.fromtimestamp(time_ms / 1_000, UTC):%m-%dT%H:%M:%S}Z"


def _run_name(run: Run) -> str:
    return f"{run.token[0]} at {show(run.token[1])}, attempt {run.token[2]},"


def _name(message: command_pb2.CommitLaunch | command_pb2.RecordNoLaunch | command_pb2.FinishLaunch) -> str:
    return f"{message.job_id} at {show(message.scheduled_at_unix_ms)}"
