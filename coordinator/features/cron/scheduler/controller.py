"""The leader's cron scheduler: decides whether and where to launch each scheduled time. Performs no I/O.

Invariant, enforced by the state machine: a job's scheduled times are decided in ascending order, each exactly once,
with `decided_until` as the watermark. Duplicate and stale proposals are refused. This controller provides liveness:
every time eventually gets a launch or a record of why it had none.

- At most one decision per job is in flight. Decisions made together share a log entry (server/leader.py).
- A burst is processed in bounded steps, so that Raft and heartbeats keep running: due jobs wait in a priority queue
  (RECONCILES_PER_SLICE, DECISIONS_IN_FLIGHT_MAX), and a launch without a free worker slot is committed as WAITING,
  at a pace that leaves the masters time for other work (backlog.py).
- The due time is the scheduled time plus the job's jitter. Launch keys and the watermark use the scheduled time.
  Unblocked launches are committed slightly early (commit_ahead.py). Higher priority classes are decided first.
- A time is launched while `wall - due <= start_deadline_s`, so a failover loses no launches. Older times follow the
  catch-up policy (catch_up.py). Launches delayed by more than a failover are throttled (throttle.py).
- overlap.py decides what happens while an earlier launch is unfinished.
- Worker reports are batched for REPORT_BATCH_S. Any other proposal flushes the batch.
- If the job has no available worker, a due time waits. Past the deadline it is recorded as missed if catch-up is
  `none`. Otherwise it stays undecided until a worker is available, and is then caught up.
- The watermark prevents duplicates after a short backward step of the wall clock; rewind.py handles a long one. A
  forward step is treated like an outage. The wall clock is read at least every WALL_CHECK_S.
- A paused job launches nothing. Times skipped by a pause or schedule change are recorded before any other decision
  (skip_recorder.py), even if the job has been paused again.

launches/tracker.py takes over once a launch is committed.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence

from coordinator.api.v1 import command_pb2
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.cron import COMMIT_AHEAD_MS, CronJob, LaunchState
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.problem import WorkerProblem
from coordinator.common.schedule.parser import Schedule, compile_schedule
from coordinator.core.control.interface import (
    Action,
    Applied,
    Event,
    HeartbeatReceived,
    LaunchReported,
    ProposalEnded,
    Propose,
    Reaction,
    SessionClosed,
    SessionOpened,
    Tokens,
)
from coordinator.core.control.proposals import InFlight
from coordinator.core.control.timers import Moment, SubjectBatcher
from coordinator.core.machine.state import NodeChanged, SettingsChanged, State
from coordinator.features.cron.launches.job_workers import (
    affects_launches,
    no_worker_reason,
    serving_workers,
    waits_without_deadline,
)
from coordinator.features.cron.launches.reports import Report
from coordinator.features.cron.launches.retries import survives_loss
from coordinator.features.cron.launches.tracker import RETRY_S, LaunchTracker
from coordinator.features.cron.machine.tables import JOBS, JobChanged, LaunchChanged, LaunchKey
from coordinator.features.cron.scheduler import commands, rewind
from coordinator.features.cron.scheduler.backlog import BacklogPacer
from coordinator.features.cron.scheduler.catch_up import CatchUpPlan
from coordinator.features.cron.scheduler.catch_up_plans import CatchUpPlanner
from coordinator.features.cron.scheduler.clock_monitor import ClockMonitor
from coordinator.features.cron.scheduler.commit_ahead import decide_at_ms
from coordinator.features.cron.scheduler.overlap import OverlapAction, evaluate_overlap
from coordinator.features.cron.scheduler.skip_recorder import SLICE_S, SkipRecorder
from coordinator.features.cron.scheduler.throttle import ON_TIME_MS, StartThrottle, split_late
from coordinator.features.cron.scheduler.tracked_job import TrackedJob

REPORT_BATCH_S = 0.1
"""Seconds that a worker's launch report is held, so that several reports share one Raft log entry.

A run that starts and ends within this time needs only one command.
Batching never delays a due launch, or a result that another launch is waiting for.
"""
RECONCILES_PER_SLICE = 50
"""Queued jobs reconciled per SLICE_S; about 8 ms if their schedules must be compiled first.

A slice delays the leader's Raft heartbeats, and must stay below an election timeout on a starved machine too.
"""
DECISIONS_IN_FLIGHT_MAX = 200
"""Number of uncommitted scheduling proposals at which the scheduler stops taking jobs from its queue.

This bounds the commands that a master applies without yielding to the event loop.
"""
WALL_CHECK_S = 1.0
"""The longest that the scheduler sleeps, in seconds, so that it notices a jump of the wall clock within this time."""


class CronControl:
    """The scheduling `Controller`. Construct it with the time at which this master became leader."""

    def __init__(self, state: State, config: ClusterConfig, tokens: Tokens, now: Monotonic, wall: WallMs) -> None:
        self._state = state
        self._clocks = ClockMonitor(now, wall)
        self._ahead_ms = COMMIT_AHEAD_MS
        self._in_flight: InFlight[str] = InFlight(tokens)
        self._launches = LaunchTracker(
            state, config, tokens, self._clocks.last, lambda job_id: job_id in self._in_flight
        )
        self._backlog = BacklogPacer(now, lambda job_id: job_id in self._in_flight)
        late, catch_up = split_late(state)
        self._catch_up_throttle = StartThrottle(catch_up, config.cron.catch_up_per_s, now, wall)
        self._late_throttle = StartThrottle(late, config.cron.catch_up_per_s, now, wall)
        self._jobs: dict[str, TrackedJob] = {}
        self._due: list[tuple[WallMs, str]] = []
        self._reported: SubjectBatcher[LaunchKey] = SubjectBatcher(REPORT_BATCH_S)
        self._backing_off: set[str] = set()
        self._skips = SkipRecorder()
        self._planner = CatchUpPlanner()
        self._queue: list[tuple[int, Monotonic, str]] = []
        """Heap of jobs to reconcile: priority class, time queued, job id."""
        self._slice_ends_at = now
        self._reconciles_left = 0
        self._has_started = False
        self._was_steady = False

    def problems(self) -> tuple[str | WorkerProblem, ...]:
        """Return the warnings that `clusterctl status` shows for cron."""
        return (*self._launches.backlog_warnings(self._clocks.last.now), *self._launches.failed_worker_warnings())

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event, then run any work that is due."""
        actions: list[Action] = []
        at = self._clocks.observe(now, wall)
        match event:
            case Applied():
                actions += self._on_applied(at, event)
            case SessionOpened(session, hello):
                actions += self._launches.on_session(at, session, hello)
            case SessionClosed(_, node_id):
                self._launches.on_session_closed(node_id)
            case HeartbeatReceived(session, node_id, heartbeat):
                actions += self._launches.on_heartbeat(at, session, node_id, heartbeat)
            case LaunchReported(session, node_id, message):
                report = Report(session, node_id, message)
                actions += self._launches.on_report(at, report)
                self._reported.add(at.now, report.key)
                waiting = [it for it in self._launches.open_launches(message.job_id) if it.state is LaunchState.WAITING]
                if report.is_end and (waiting or self._is_blocked(message.job_id)):
                    self._reported.hurry(at.now)
            case ProposalEnded():
                actions += self._on_proposal_ended(at, event)
            case _:
                pass
        return self._step(at, actions)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Run any work that is due."""
        return self._step(self._clocks.observe(now, wall), [])

    def _step(self, at: Moment, actions: list[Action]) -> Reaction:
        """Process timers and queues, and return the actions with the next wake time."""
        if not self._has_started:
            self._has_started = True
            self._enqueue(at, JOBS.of(self._state))
            actions += self._launches.reconcile_all(at)
        has_become_steady = self._clocks.is_steady and not self._was_steady
        self._was_steady = self._clocks.is_steady
        if has_become_steady and self._state.time_ms > at.wall:  # The jobs' watermarks may be ahead too.
            self._enqueue(at, JOBS.of(self._state))
        due = (*self._reported.take_due(at.now), *self._launches.timers.take_due(at.now))
        actions += self._reconcile_launches(at, due)
        self._enqueue(at, self._take_due(at.wall))
        for job_id in self._backlog.take_deferred(at.now):
            actions += self._reconcile(at, job_id)
        actions += self._reconcile_queued(at)
        actions += self._reconcile_jobs(at, self._backing_off)
        for job_id in self._skips.next_jobs():
            actions += self._reconcile(at, job_id)
        for job_id in self._planner.next_jobs(at.now):
            actions += self._reconcile(at, job_id)
        is_proposing = any(isinstance(action, Propose) for action in actions)
        actions += self._reconcile_launches(
            at, self._reported.take() if is_proposing else self._reported.take_due(at.now)
        )
        return Reaction(tuple(actions), self._next_wake(at))

    def _take_due(self, wall: WallMs) -> list[str]:
        """Pop the ids of the jobs whose wake time has come."""
        due: list[str] = []
        while self._due and self._due[0][0] <= wall:
            wake_ms, job_id = heapq.heappop(self._due)
            tracked = self._jobs.get(job_id)
            if tracked is not None and tracked.wake_ms == wake_ms:
                tracked.wake_ms = None
                due.append(job_id)
        return due

    def _enqueue(self, at: Moment, job_ids: Iterable[str]) -> None:
        for priority_class, job_id in map(self._priority, job_ids):
            heapq.heappush(self._queue, (priority_class, at.now, job_id))

    def _reconcile_queued(self, at: Moment) -> list[Action]:
        """Reconcile queued jobs, highest priority first, until a limit is reached."""
        # The budget is per interval, not per call: the driver delivers many events without yielding.
        if at.now >= self._slice_ends_at:
            self._slice_ends_at, self._reconciles_left = Monotonic(at.now + SLICE_S), RECONCILES_PER_SLICE
        actions: list[Action] = []
        while self._reconciles_left and self._can_dequeue():
            self._reconciles_left -= 1
            actions += self._reconcile(at, heapq.heappop(self._queue)[-1])
        return actions

    def _can_dequeue(self) -> bool:
        return bool(self._queue) and len(self._in_flight) < DECISIONS_IN_FLIGHT_MAX

    def _reconcile_jobs(self, at: Moment, job_ids: Iterable[str]) -> list[Action]:
        """Reconcile jobs in priority order, so that the highest priority gets free worker slots first."""
        actions: list[Action] = []
        for job_id in sorted(set(job_ids), key=self._priority):
            actions += self._reconcile(at, job_id)
        return actions

    def _priority(self, job_id: str) -> tuple[int, str]:
        job = JOBS.of(self._state).get(job_id)
        return (job.spec.priority_class if job is not None else 0, job_id)

    def _is_blocked(self, job_id: str) -> bool:
        tracked = self._jobs.get(job_id)
        return tracked is not None and tracked.is_blocked

    def _reconcile_launches(self, at: Moment, keys: Sequence[LaunchKey]) -> list[Action]:
        """Reconcile launches, then the jobs that they block."""
        actions = self._launches.reconcile(at, keys)
        for job_id in dict.fromkeys(key[0] for key in keys):
            if self._is_blocked(job_id):
                actions += self._reconcile(at, job_id)
        return actions

    def _next_wake(self, at: Moment) -> Monotonic:
        times = [at.now + WALL_CHECK_S]
        times += [] if self._clocks.is_steady else [self._clocks.steady_at]
        times += [at.now + (self._due[0][0] - at.wall) / 1_000] if self._due else []
        moments = (self._launches.timers.next_wake(), self._reported.due_at, self._planner.next_slice)
        times += [moment for moment in moments if moment is not None]
        if (round_at := self._backlog.next_round_at) is not None:
            times.append(max(round_at, at.now + SLICE_S))
        times += [at.now + SLICE_S] if self._skips.is_waiting or self._can_dequeue() else []
        times += [self._jobs[job_id].backoff_until or at.now for job_id in self._backing_off]
        return Monotonic(max(at.now, min(times)))

    def _on_applied(self, at: Moment, event: Applied) -> list[Action]:
        self._state = event.state
        touched: dict[str, None] = dict.fromkeys(self._in_flight.on_state(event.state.index))
        freed = list(touched)
        paused: list[str] = []
        launch_changes: list[LaunchChanged] = []
        actions: list[Action] = []
        workers_changed = False
        for change in event.changes:
            match change:
                case LaunchChanged():
                    launch_changes.append(change)
                    if self._is_blocked(change.after.job_id):
                        touched[change.after.job_id] = None
                case JobChanged(before, after):
                    job = after or before
                    if job is not None:
                        touched[job.id] = None
                    if before is not None and after is None:
                        actions += self._launches.forget_job(event.state, before.id)
                    elif before is not None and after is not None:
                        actions += self._launches.recall(at, before, after)
                        if affects_launches(before, after):
                            freed.append(after.id)
                        if after.paused and not before.paused:
                            paused.append(after.id)
                case NodeChanged():
                    workers_changed = True
                case SettingsChanged():
                    self._enqueue(at, JOBS.of(self._state))
                    if change.after.is_cron_stopped and not change.before.is_cron_stopped:
                        paused += JOBS.of(self._state)
                case _:
                    pass  # Shards and moves.
        actions += self._launches.on_applied(at, event.state, launch_changes)
        actions += self._launches.recall_paused(at, paused)
        if workers_changed:
            actions += self._launches.reconcile_all(at)
            self._enqueue(at, (id for id, tracked in self._jobs.items() if tracked.starved_ms is not None))
        else:
            for job_id in freed:
                actions += self._launches.reconcile_job(at, job_id)
        return actions + self._reconcile_jobs(at, touched)

    def _on_proposal_ended(self, at: Moment, event: ProposalEnded) -> list[Action]:
        ended = self._in_flight.on_ended(event, self._state.index)
        if ended is not None:
            tracked = self._jobs.get(ended.subject)
            if tracked is not None and not ended.applied:
                tracked.backoff_until = Monotonic(at.now + RETRY_S)
            return [*self._launches.reconcile_waiting(at, ended.subject), *self._reconcile(at, ended.subject)]
        launch_ended = self._launches.in_flight.on_ended(event, self._state.index)
        if launch_ended is None:
            return []
        actions = self._launches.on_ended(at, launch_ended)
        if self._is_blocked(launch_ended.subject[0]):
            actions += self._reconcile(at, launch_ended.subject[0])
        return actions

    def _reconcile(self, at: Moment, job_id: str) -> list[Action]:
        """Propose the command that launches or skips a job's next scheduled time, or set when to check again."""
        job = JOBS.of(self._state).get(job_id)
        if job is None:
            self._jobs.pop(job_id, None)
            self._backing_off.discard(job_id)
            self._skips.forget(job_id)
            return []
        tracked = self._track(job)
        if job_id in self._in_flight or self._is_backing_off(at.now, job_id, tracked):
            return []
        if not self._skips.try_prepare(job):
            return []
        record = self._skips.next_record(job)
        if record is not None:
            skipped = LaunchState.SKIPPED
            at_ms, reason = record.scheduled_at_ms, record.reason
            return self._propose(job, commands.no_launch(job, at_ms, skipped, reason, record.earlier))
        if job.paused or self._state.settings.is_cron_stopped or tracked.schedule is None:
            tracked.plan = tracked.starved_ms = tracked.wake_ms = None
            return []
        if tracked.closed_ms != job.closed_until_ms:
            tracked.closed_ms = job.closed_until_ms
            tracked.scheduled_ms = tracked.schedule.next_after(job.closed_until_ms)
            if job.skipped_intervals:
                tracked.plan = tracked.starved_ms = None
        scheduled_ms = tracked.scheduled_ms
        due_ms = None if scheduled_ms is None else WallMs(scheduled_ms + tracked.jitter_ms)
        tracked.is_blocked = self._launches.is_assigning(job_id)
        if scheduled_ms is None or due_ms is None or due_ms > at.wall:
            tracked.plan = tracked.starved_ms = None
            decision = rewind.go_back(job, tracked.schedule, at.wall) if self._clocks.is_steady else None
            decision = decision or self._decide_ahead(at, job, tracked, due_ms)
        elif tracked.is_blocked:
            decision = None
        else:
            decision = rewind.pass_over_repeats(job, due_ms, at.wall)
            decision = decision or self._decide(at, job, tracked, tracked.schedule, scheduled_ms)
        return [] if decision is None else self._propose(job, decision)

    def _propose(self, job: CronJob, command: command_pb2.Command) -> list[Action]:
        """Propose a scheduling command with the job's `closed_until_ms`, so that a stale command is refused."""
        command.cause = f"cron/{job.id}/{self._state.index}"
        if command.HasField("commit_launch"):
            command.commit_launch.closed_until_unix_ms = job.closed_until_ms
        elif command.HasField("reset_watermark"):
            command.reset_watermark.closed_until_unix_ms = job.closed_until_ms
        else:
            command.record_no_launch.closed_until_unix_ms = job.closed_until_ms
        return [self._in_flight.propose(job.id, command)]

    def _decide_ahead(
        self, at: Moment, job: CronJob, tracked: TrackedJob, due_ms: WallMs | None
    ) -> command_pb2.Command | None:
        """Return the command that commits the next launch shortly before it is due, or None if too early or blocked."""
        ahead_ms = None if due_ms is None else decide_at_ms(due_ms, self._ahead_ms)
        is_early = ahead_ms is None or at.wall < ahead_ms
        self._wake(job.id, tracked, ahead_ms if is_early else due_ms)
        if is_early or tracked.scheduled_ms is None or tracked.is_blocked or tracked.reserved_worker:
            return None
        tracked.is_blocked = (
            evaluate_overlap(job.spec, self._launches.open_launches(job.id)).action is not OverlapAction.LAUNCH
        )
        worker = "" if tracked.is_blocked else self._launches.choose_worker(serving_workers(self._state, job))
        if not survives_loss(job.spec):
            tracked.reserved_worker = worker  # Stop lower-priority early commits from taking the last slot.
            return None
        return commands.commit(job, tracked.scheduled_ms, worker) if worker else None

    def _decide(
        self, at: Moment, job: CronJob, tracked: TrackedJob, schedule: Schedule, scheduled_ms: WallMs
    ) -> command_pb2.Command | None:
        """Return the command that launches a due scheduled time, or records it as missed or skipped.

        Returns None while the job waits for a worker, a catch-up plan, its turn in the backlog, or the commit of an
        earlier run's result.
        """
        due_ms = WallMs(scheduled_ms + tracked.jitter_ms)
        deadline_ms = WallMs(due_ms + round(job.spec.start_deadline_s * 1_000))
        if tracked.plan is not None and scheduled_ms > tracked.plan.until_ms:
            tracked.plan = None
        workers = serving_workers(self._state, job)
        if at.wall > deadline_ms and workers and tracked.deferred_ms == scheduled_ms:
            # It has waited for a slot all this time. That is no outage, so it is not caught up.
            if not self._backlog.admit(at.now, job):
                return None
            reason = f"no worker could run it: {no_worker_reason(self._state, job)}"
            return commands.no_launch(job, scheduled_ms, LaunchState.MISSED, reason)
        if at.wall > deadline_ms or tracked.plan is not None:
            if waits_without_deadline(self._state, job):
                tracked.plan = None
                self._mark_starved(job, tracked, due_ms)
                return None
            is_starved = tracked.starved_ms is not None and due_ms >= tracked.starved_ms
            if tracked.plan is None and (workers or not is_starved):
                reason = tracked.starved_reason if is_starved else self._clocks.missed_reason(job, due_ms, deadline_ms)
                tracked.plan = self._planner.plan(at, job, schedule, reason)
                if tracked.plan is None:
                    return None
        if workers:
            tracked.starved_ms = None
        if tracked.plan is not None:
            return self._decide_from_plan(at, job, tracked.plan, scheduled_ms)
        overlap = evaluate_overlap(job.spec, self._launches.open_launches(job.id))
        if overlap.action is not OverlapAction.LAUNCH and self._launches.is_ending(job.id):
            tracked.is_blocked = True
            self._reported.hurry(at.now)
            return None
        if overlap.action is OverlapAction.SKIP:
            return commands.no_launch(job, scheduled_ms, LaunchState.SKIPPED, overlap.reason)
        if overlap.action is OverlapAction.WAIT:
            return commands.commit_waiting(job, scheduled_ms, overlap.reason)
        if workers:
            return self._launch(at, job, scheduled_ms, due_ms, deadline_ms, workers)
        if at.wall > deadline_ms:
            reason = f"no worker can run it: {no_worker_reason(self._state, job)}"
            return commands.no_launch(job, scheduled_ms, LaunchState.MISSED, reason)
        self._wake(job.id, tracked, WallMs(deadline_ms + 1))
        self._mark_starved(job, tracked, due_ms)
        return None

    def _decide_from_plan(
        self, at: Moment, job: CronJob, plan: CatchUpPlan, scheduled_ms: WallMs
    ) -> command_pb2.Command:
        """Build the command that the catch-up plan prescribes for a scheduled time."""
        if scheduled_ms in plan.launch:
            start_ms = self._catch_up_throttle.take(at.now, at.wall)
            reason = f"throttled during catch-up: {plan.cause}"
            return commands.commit_waiting(job, scheduled_ms, reason, start_ms)
        if plan.summary_until_ms is not None and scheduled_ms <= plan.summary_until_ms:
            return commands.no_launch(job, plan.summary_until_ms, LaunchState.MISSED, plan.summary_reason)
        return commands.no_launch(job, scheduled_ms, LaunchState.MISSED, plan.reason)

    def _launch(
        self, at: Moment, job: CronJob, scheduled_ms: WallMs, due_ms: WallMs, deadline_ms: WallMs, workers: list[str]
    ) -> command_pb2.Command | None:
        """Build the command that commits a due launch: to a worker, or as WAITING if it is late or has no slot.

        Returns None if `BacklogPacer` defers it.
        """
        tracked = self._jobs[job.id]
        if at.wall - due_ms > ON_TIME_MS and tracked.deferred_ms != scheduled_ms:
            if not self._backlog.admit(at.now, job):
                return None
            start_ms = self._late_throttle.take_before(at.now, at.wall, deadline_ms)
            if start_ms > at.wall:
                return commands.commit_waiting(job, scheduled_ms, "throttled because it is late", start_ms)
        worker = tracked.take_reservation(workers) or self._launches.choose_worker(workers)
        if worker:
            return commands.commit(job, scheduled_ms, worker)
        if not self._backlog.admit(at.now, job):
            tracked.deferred_ms = scheduled_ms
            return None
        # With `not_before_ms` set, the overlap policy counts the launch as started (see `is_only_late`).
        return commands.commit_waiting(job, scheduled_ms, "waiting for a free worker slot", due_ms)

    def _mark_starved(self, job: CronJob, tracked: TrackedJob, due_ms: WallMs) -> None:
        """Record when and why the job ran out of workers. A worker or job change triggers reconciliation."""
        tracked.deferred_ms = None  # It now waits for a worker and not for a slot, so `catch_up` applies.
        if tracked.starved_ms is None:
            tracked.starved_ms = due_ms
            tracked.starved_reason = f"no worker could run it: {no_worker_reason(self._state, job)}"

    def _track(self, job: CronJob) -> TrackedJob:
        """Return the job's in-memory state, resetting it if the definition changed."""
        before = self._jobs.get(job.id)
        if before is not None and (before.spec is job.spec or before.spec == job.spec):
            return before
        try:
            schedule = compile_schedule(job.spec.schedule, job.spec.time_zone)
        except InvalidRequest:
            schedule = None
        tracked = self._jobs[job.id] = TrackedJob(job.spec, schedule, job.spec.jitter_ms)
        if before is not None and before.schedule is schedule:
            tracked.closed_ms, tracked.scheduled_ms = before.closed_ms, before.scheduled_ms
        return tracked

    def _is_backing_off(self, now: Monotonic, job_id: str, tracked: TrackedJob) -> bool:
        if tracked.backoff_until is not None and now < tracked.backoff_until:
            self._backing_off.add(job_id)
            return True
        tracked.backoff_until = None
        self._backing_off.discard(job_id)
        return False

    def _wake(self, job_id: str, tracked: TrackedJob, wake_ms: WallMs | None) -> None:
        if tracked.wake_ms == wake_ms:
            return
        tracked.wake_ms = wake_ms
        if wake_ms is not None:
            heapq.heappush(self._due, (wake_ms, job_id))
