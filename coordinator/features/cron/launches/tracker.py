"""Drive committed launches to completion: assign, dispatch, confirm, stop and retry. Performs no I/O.

A launch is committed before it is dispatched. Dispatches may repeat, because a worker starts each token `(job,
scheduled time, attempt)` only once. A report is committed before it is acknowledged, and the worker resends it until
then.

- At most one proposal per launch is in flight. When it ends, the launch is reconciled again. The assignment of a
  WAITING launch and a scheduling decision for the same job are never in flight together, because both depend on the
  job's unfinished launches (scheduler/overlap.py).
- An attempt is lost only when it cannot be running: its worker is DOWN or removed (the lease expired), reports the
  loss, or no longer lists a RUNNING attempt in a Hello or heartbeat. retries.py decides what follows.
- An attempt that no retry can follow goes on without the lease (`Launch.timeout_without_lease_s`). If its worker fails,
  it counts as running until the worker is back or that timeout has passed. A new leader counts from its election.
- Silence proves nothing, because a slow worker may have started the process. A dispatch that is neither confirmed nor
  listed in a heartbeat for `dispatch_timeout_s` is resent to the same worker. A suspect worker loses an attempt before
  its lease expires only if it has been disconnected since the attempt was committed, and so never received it.
  If no retry could follow, such an attempt counts as declined once its worker is down.
- A declined attempt never starts and does not count against the retry policy. The launch moves to a worker that has a
  free slot and has not rejected the job, or waits for one.
- A WAITING launch is assigned once its start time has come, the overlap policy allows it, and a worker has a free slot.
  Slots go to the highest priority class first. The start deadline counts only time spent waiting for a worker or slot.
  It does not apply to a first attempt while the job has no available worker and catch-up is enabled.
- A pause withdraws a scheduled launch that is not known to have started, and so does an edit that removes its time.
  It gets no further attempt, and its current one is recalled instead of dispatched. A worker that has started it keeps
  it, so a withdrawal stops no run.
- A launch with a `cancel_reason` is never dispatched. Until its worker reports, a stop is sent once per session, and
  every `dispatch_timeout_s` while the start is unconfirmed. Abandoned attempts listed in heartbeats are also stopped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from coordinator.api.v1 import command_pb2, session_pb2
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.cron import COMMIT_AHEAD_MS, CronJob, Launch, LaunchState, LaunchTrigger
from coordinator.common.model.formatting import format_names
from coordinator.common.model.problem import WorkerProblem
from coordinator.core.control.interface import Action, Tokens
from coordinator.core.control.proposals import Ended, InFlight
from coordinator.core.control.timers import Moment, Timers
from coordinator.core.machine.state import State
from coordinator.features.cron.actions import SendLaunch, StopLaunch
from coordinator.features.cron.launches import commands
from coordinator.features.cron.launches.abandoned import AbandonedAttempts
from coordinator.features.cron.launches.job_workers import (
    is_gone,
    no_worker_reason,
    serving_workers,
    waits_without_deadline,
)
from coordinator.features.cron.launches.open_launches import OpenLaunches, StarvedLaunches, sort_by_priority
from coordinator.features.cron.launches.reports import Report, build_ack, evaluate_report, never_starts
from coordinator.features.cron.launches.retries import (
    attempts_exhausted,
    retry_at_ms,
    should_retry_loss,
    should_retry_result,
    wait_left_ms,
    waits_for_task,
)
from coordinator.features.cron.launches.tracked_attempt import (
    TrackedAttempt,
    ack_pending,
    attempt_phase,
    lost_reason,
    may_run_until,
)
from coordinator.features.cron.launches.worker_slots import WorkerSlots
from coordinator.features.cron.machine.skipped import EDITED, pause_reason
from coordinator.features.cron.machine.tables import (
    JOBS,
    LAUNCHES,
    LaunchChanged,
    LaunchKey,
    job_of_launch,
    unfinished_launches,
)
from coordinator.features.cron.scheduler.commit_ahead import is_unscheduled, start_in_ms
from coordinator.features.cron.scheduler.overlap import may_begin, superseded, was_committed_without_slot

RETRY_S = 0.5
"""Delay before reconciling a launch or job again after a failed or refused proposal."""
DELETED = "the job was deleted"
BACKLOG_WARN_S = 1.0
"""Status reports a backlog once a launch has waited this long for a worker slot."""


class LaunchTracker:
    """Tracks unfinished launches for `CronControl`, which calls `reconcile` when their timers expire.

    `is_deciding(job_id)` tells whether the job has a scheduling decision in flight.
    """

    def __init__(
        self, state: State, config: ClusterConfig, tokens: Tokens, at: Moment, is_deciding: Callable[[str], bool]
    ) -> None:
        self._state = state
        self._dispatch_timeout_s = config.cron.dispatch_timeout_s
        self._lease_s = config.session.session_lease_s
        self._ahead_ms = COMMIT_AHEAD_MS
        self._is_deciding = is_deciding
        self.in_flight: InFlight[LaunchKey] = InFlight(tokens)
        """The Raft proposals in flight, by launch key. `CronControl` uses them to route ProposalEnded events."""
        self._attempts: dict[LaunchKey, TrackedAttempt] = {}
        self._open = OpenLaunches()
        self.timers: Timers[LaunchKey] = Timers()
        """The time by which each launch must be reconciled again."""
        self._abandoned = AbandonedAttempts()
        self._slots = WorkerSlots()
        self._starved = StarvedLaunches()
        self._disconnected: set[str] = set()
        """Workers whose session with this leader closed and has not reopened."""
        for launch in unfinished_launches(state):
            self._track(at, launch)

    # Queries

    def open_launches(self, job_id: str) -> list[Launch]:
        """Return the job's unfinished launches, scheduled and manual, by scheduled time."""
        return self._open.launches(self._state, job_id)

    def is_assigning(self, job_id: str) -> bool:
        """Return whether a WAITING launch of the job has a proposal in flight."""
        return any(key in self.in_flight for key in self._open.waiting_of_job(job_id))

    def is_ending(self, job_id: str) -> bool:
        """Return whether a launch of the job has a final report that is not yet committed."""
        return any(self._attempts[launch.key].has_final_report for launch in self.open_launches(job_id))

    def backlog_warnings(self, now: Monotonic) -> tuple[str, ...]:
        """Describe the launches that wait for a worker slot, once the oldest has waited BACKLOG_WARN_S."""
        waits_s = [now - since for key in self._starved if (since := self._attempts[key].ready_since) is not None]
        if max(waits_s, default=0.0) < BACKLOG_WARN_S:
            return ()
        launches = "1 launch is" if len(waits_s) == 1 else f"{len(waits_s)} launches are"
        return (
            f"cron backlog: {launches} waiting for a worker slot, the oldest for {max(waits_s):.0f} s; a launch is "
            "missed after its start_deadline_s, so add workers, raise launches_max or spread the jobs with jitter_s",
        )

    def failed_worker_warnings(self) -> list[WorkerProblem]:
        """Describe the runs that may be going on although their worker is down."""
        warnings = []
        for node_id, node in sorted(self._state.nodes.items()):
            launches = self._open.of_worker(node_id) if is_gone(node) else ()
            job_ids = {key[0] for key in launches if LAUNCHES.of(self._state)[key].timeout_without_lease_s}
            if job_ids:
                text = (
                    f"{node_id} is down, and may still be running cron jobs: {format_names(sorted(job_ids))}; they "
                    f"count as running until their timeout_s; start {node_id}, or if it is gone for good, run "
                    f"`clusterctl nodes remove {node_id}`"
                )
                warnings.append(WorkerProblem(code="down_with_launches", worker_ids=(node_id,), text=text))
        return warnings

    def choose_worker(self, workers: list[str]) -> str:
        """Reserve a slot on the first worker that has one. Return its id, or "" if all are full."""
        worker = self._slots.choose(workers)
        self._slots.take(worker)
        return worker

    # Events

    def on_applied(self, at: Moment, state: State, changes: Iterable[LaunchChanged]) -> list[Action]:
        """Adopt a new state and reconcile the launches that changed."""
        self._state = state
        actions: list[Action] = []
        touched: dict[LaunchKey, None] = dict.fromkeys(self.in_flight.on_state(state.index))
        for change in changes:
            before, after = change.before, change.after
            touched[after.key] = None
            if after.state.has_ended:
                continue
            if before is not None and attempt_phase(before) != attempt_phase(after):
                tracked = self._drop(after.key)
                actions += ack_pending(tracked, after)
                if tracked is not None:
                    tracked.carry_over(at.now, self._track(at, after), before, after)
            self._track(at, after)
        return actions + self.reconcile(at, touched)

    def on_ended(self, at: Moment, ended: Ended[LaunchKey]) -> list[Action]:
        """Handle a proposal's outcome: acknowledge its report, or back off and retry."""
        tracked = self._attempts.get(ended.subject)
        actions: list[Action] = []
        if tracked is not None:
            proposed, tracked.proposed = tracked.proposed, None
            if proposed is not None and (ended.applied or ended.refusal):
                actions.append(build_ack(proposed, ended.refusal))
            elif proposed is not None and tracked.report is None:
                tracked.report = proposed
            if not ended.applied:
                tracked.backoff_until = Monotonic(at.now + RETRY_S)
        return actions + self.reconcile(at, (ended.subject,))

    def on_report(self, at: Moment, report: Report) -> list[Action]:
        """Handle a worker's report. A new report is held until the launch is next reconciled."""
        if self._state.cluster_version < 3:
            report.message.ClearField("task_id")  # It cannot be stored yet, so every resent report would seem new.
        launch = LAUNCHES.of(self._state).get(report.key)
        refusal = evaluate_report(launch, report)
        if refusal is not None or launch is None:
            acks: list[Action] = [build_ack(report, refusal or "")]
            if not refusal or not report.is_end:
                return acks
            self._slots.release(report.node_id)  # An abandoned attempt still occupied a slot.
            return acks + self._fill_slots(at, report.node_id)
        tracked = self._track(at, launch)
        if report.is_loss:
            tracked.loss_reason = f"{report.node_id} lost the run: {report.message.reason}"
            return self.reconcile(at, (report.key,))
        if report.message.decline == session_pb2.LAUNCH_DECLINE_UNFIT:
            tracked.unfit[report.node_id] = report.message.reason
        elif report.is_decline:
            self._slots.put(report.node_id, 0)
        elif report.is_final and not tracked.has_final_report:
            self._slots.release(report.node_id)
        if tracked.report is None or not tracked.report.is_final or report.is_final:
            tracked.report = report
        # Reassign a declined launch immediately. Other reports can wait to be batched.
        return self.reconcile(at, (report.key,) if report.is_decline else ()) + self._fill_slots(at, report.node_id)

    def on_session(self, at: Moment, session: int, hello: session_pb2.Hello) -> list[Action]:
        """Resynchronize with a worker: process its reports, resend dispatches, and mark missing runs as lost."""
        node_id = hello.node.id
        known = {(m.job_id, WallMs(m.scheduled_at_unix_ms), m.attempt) for m in hello.launches}
        actions: list[Action] = []
        self._slots.forget(node_id)
        self._disconnected.discard(node_id)
        for key in self._open.of_worker(node_id):
            self._attempts[key].is_undelivered = False
        for message in hello.launches:
            actions += self.on_report(at, Report(session, node_id, message))
        keys = self._open.of_worker(node_id)
        for key in keys:
            launch, tracked = LAUNCHES.of(self._state)[key], self._attempts[key]
            tracked.stop_sent_at = None
            if (*key, launch.attempt) in known:
                tracked.note_listed(launch)
            elif launch.state is LaunchState.COMMITTED and not tracked.was_worker_down:
                tracked.dispatched_at = None
            elif key not in self.in_flight and tracked.report is None:
                tracked.loss_reason = f"{node_id} reconnected without the run"
        for tracked in self._attempts.values():
            tracked.unfit.pop(node_id, None)
        return actions + self.reconcile(at, keys)

    def on_session_closed(self, node_id: str) -> None:
        """Record that dispatches cannot reach the worker until its next session."""
        self._disconnected.add(node_id)

    def on_heartbeat(self, at: Moment, session: int, node_id: str, heartbeat: session_pb2.Heartbeat) -> list[Action]:
        """Update the worker's free slots, mark unlisted runs as lost, and stop abandoned attempts."""
        listed = dict.fromkeys(((t.job_id, WallMs(t.scheduled_at_unix_ms)), t.attempt) for t in heartbeat.launches)
        gone = []
        unseen = 0
        for key in self._open.of_worker(node_id):
            launch, tracked = LAUNCHES.of(self._state)[key], self._attempts[key]
            is_listed = (key, launch.attempt) in listed
            if is_listed and launch.state is LaunchState.COMMITTED and tracked.dispatched_at is not None:
                tracked.dispatched_at = max(tracked.dispatched_at, at.now)
            unseen += launch.state is LaunchState.COMMITTED and not is_listed and not tracked.has_final_report
            has_vanished = launch.state is LaunchState.RUNNING and not is_listed
            if has_vanished and key not in self.in_flight and tracked.report is None:
                tracked.loss_reason = f"{node_id} no longer reports the run"
                gone.append(key)
        if heartbeat.HasField("launch_slots_free"):
            self._slots.put(node_id, heartbeat.launch_slots_free - unseen)
        stops = self._abandoned.stops(self._state, session, node_id, listed)
        return stops + self.reconcile(at, gone) + self._fill_slots(at, node_id)

    def reconcile_all(self, at: Moment) -> list[Action]:
        """Reconcile every launch, after an election or a worker change."""
        self._slots.keep(self._state.nodes)
        self._disconnected.intersection_update(self._state.nodes)
        return self.reconcile(at, sort_by_priority(self._state, self._attempts))

    def reconcile_job(self, at: Moment, job_id: str) -> list[Action]:
        """Reconcile a job's launches after its definition or workers changed."""
        keys = self._open.of_job(job_id)
        for key in keys:
            self._attempts[key].unfit.clear()
        return self.reconcile(at, keys)

    def reconcile_waiting(self, at: Moment, job_id: str) -> list[Action]:
        """Assign the job's eligible WAITING launches and cancel superseded ones."""
        keys = self._open.waiting_of_job(job_id)
        job = JOBS.of(self._state).get(job_id)
        if not keys or job is None:
            return []
        open_launches = self.open_launches(job_id)
        replaced, reason = superseded(job.spec, open_launches)
        actions = [self._propose(it, commands.cancel(it, reason)) for it in replaced if self._can_propose(at, it.key)]
        if self._is_deciding(job_id):
            return actions
        for launch in may_begin(job.spec, open_launches):
            if self._can_propose(at, launch.key):
                actions += self._assign(at, job, launch)
        return actions

    def forget_job(self, state: State, job_id: str) -> list[Action]:
        """Withdraw a deleted job's launches that have not started, and stop tracking those that `state` has dropped."""
        actions: list[Action] = []
        for launch in self.open_launches(job_id):
            if launch.key not in LAUNCHES.of(state):
                self._drop(launch.key)
            if launch.state is LaunchState.COMMITTED:
                actions.append(StopLaunch(launch.worker, *launch.key, launch.attempt, DELETED, only_if_pending=True))
        return actions

    def recall(self, at: Moment, before: CronJob, after: CronJob) -> list[Action]:
        """Take back the launches that have not started, if the job was edited or has moved.

        The worker's report then counts as a decline, so the launch is dispatched again with the current definition.
        """
        actions: list[Action] = []
        for launch in self.open_launches(after.id):
            reason = _recall_reason(launch, before=before, after=after)
            if reason:
                actions.append(StopLaunch(launch.worker, *launch.key, launch.attempt, reason, only_if_pending=True))
        return actions

    def recall_paused(self, at: Moment, job_ids: Iterable[str]) -> list[Action]:
        """Take back the launches that have not started, after these jobs were paused."""
        launches = [launch for job_id in job_ids for launch in self.open_launches(job_id)]
        keys = [launch.key for launch in launches if _may_be_withdrawn(launch)]
        for key in keys:
            self._attempts[key].dispatched_at = None  # Do not wait for `dispatch_timeout_s`.
        return self.reconcile(at, keys)

    # Decisions

    def reconcile(self, at: Moment, keys: Iterable[LaunchKey]) -> list[Action]:
        """Return the next actions for the given launches: commit a report, dispatch, stop, or declare a loss.

        The WAITING launches of the same jobs are then assigned to workers where possible.
        """
        actions: list[Action] = []
        job_ids: dict[str, None] = {}
        for key in keys:
            job_ids[key[0]] = None
            actions += self._reconcile_one(at, key)
        for job_id in job_ids:
            actions += self.reconcile_waiting(at, job_id)
        return actions

    def _reconcile_one(self, at: Moment, key: LaunchKey) -> list[Action]:
        tracked = self._attempts.get(key)
        if tracked is None:
            return []
        launch = LAUNCHES.of(self._state).get(key)
        if launch is None or launch.state.has_ended:
            # Acknowledge pending reports against the final state.
            return ack_pending(self._drop(key), launch)
        if launch.state is LaunchState.WAITING:
            return []
        job = job_of_launch(self._state, launch.job_id)
        node = self._state.nodes.get(launch.worker)
        tracked.note_progress(launch, node, at.now)
        if not self._can_propose(at, key):
            return []
        self.timers.set(key, None)
        if tracked.report is not None:
            return self._propose_report(at, job, launch, tracked, tracked.report)
        ends_by = may_run_until(launch, tracked, node, self._lease_s)
        if ends_by is not None and at.now < ends_by:
            self.timers.set(key, ends_by)
            return []
        reason = lost_reason(launch, tracked, node, lambda: self._may_move(launch, job))
        if reason is not None and self._must_take_back(launch, job, tracked):
            next_worker = self._next_worker(launch, job)
            self._slots.take(next_worker)
            return [self._propose(launch, commands.take_back(launch, reason, next_worker))]
        if reason is not None:
            return [self._lose(at, launch, job, reason)]
        if launch.cancel_reason:
            return self._stop(at, launch, tracked)
        if launch.state is not LaunchState.COMMITTED or tracked.was_worker_down:
            return []
        actions: list[Action] = []
        if tracked.dispatched_at is None or at.now >= tracked.dispatched_at + self._dispatch_timeout_s:
            wait_ms = start_in_ms(launch, at.wall, self._ahead_ms)
            tracked.dispatched_at = Monotonic(at.now + wait_ms / 1_000)
            reason = self._withdrawal_reason(launch, job)
            if reason:
                actions.append(StopLaunch(launch.worker, *key, launch.attempt, reason, only_if_pending=True))
            else:
                actions.append(SendLaunch(launch.worker, launch, job.spec, wait_ms))
        self.timers.set(key, Monotonic(tracked.dispatched_at + self._dispatch_timeout_s))
        return actions

    def _withdrawal_reason(self, launch: Launch, job: CronJob) -> str:
        """Return why a launch must no longer start, or ""."""
        if job.id not in JOBS.of(self._state):
            return DELETED
        if not _may_be_withdrawn(launch):
            return ""
        return EDITED if is_unscheduled(launch, job) else pause_reason(self._state.settings, job)

    def _stop(self, at: Moment, launch: Launch, tracked: TrackedAttempt) -> list[Action]:
        """Send a stop request. Repeat it only while the start is unconfirmed; after that, heartbeats track the run."""
        resend_at = None if tracked.stop_sent_at is None else Monotonic(tracked.stop_sent_at + self._dispatch_timeout_s)
        is_due = resend_at is None or (launch.state is LaunchState.COMMITTED and at.now >= resend_at)
        if is_due:
            tracked.stop_sent_at, resend_at = at.now, Monotonic(at.now + self._dispatch_timeout_s)
        if launch.state is LaunchState.COMMITTED:
            self.timers.set(launch.key, resend_at)
        return [StopLaunch(launch.worker, *launch.key, launch.attempt, launch.cancel_reason)] if is_due else []

    def _can_propose(self, at: Moment, key: LaunchKey) -> bool:
        """Return whether the launch has no proposal in flight and no backoff. Set a timer for the end of a backoff."""
        if key in self.in_flight:
            return False
        tracked = self._attempts[key]
        if tracked.backoff_until is not None and at.now < tracked.backoff_until:
            self.timers.set(key, tracked.backoff_until)
            return False
        tracked.backoff_until = None
        return True

    def _propose_report(
        self, at: Moment, job: CronJob, launch: Launch, tracked: TrackedAttempt, report: Report
    ) -> list[Action]:
        tracked.report = None
        refusal = evaluate_report(launch, report)
        if refusal is not None:
            return [build_ack(report, refusal), *self._reconcile_one(at, launch.key)]
        tracked.proposed = report
        if never_starts(launch, report):
            will_be_cancelled = launch.cancel_reason or self._withdrawal_reason(launch, job)
            next_worker = "" if will_be_cancelled else self._next_worker(launch, job)
            self._slots.take(next_worker)
            return [self._propose(launch, commands.decline(report, next_worker))]
        will_retry = should_retry_result(job.spec, launch, LaunchState(report.message.state))
        at_ms = retry_at_ms(job.spec, launch, at.wall) if will_retry else 0
        return [self._propose(launch, commands.report(report, at_ms))]

    def _may_move(self, launch: Launch, job: CronJob) -> bool:
        """Return whether the policy allows a retry and another worker can take it now."""
        return should_retry_loss(job.spec, launch) and self._next_worker(launch, job) not in ("", launch.worker)

    def _must_take_back(self, launch: Launch, job: CronJob, tracked: TrackedAttempt) -> bool:
        """Return whether a lost attempt has certainly never started, and counting it would end its launch."""
        is_unstarted = tracked.is_undelivered and is_gone(self._state.nodes.get(launch.worker))
        is_wanted = not launch.cancel_reason and not self._withdrawal_reason(launch, job)
        is_last = not should_retry_loss(job.spec, launch)
        return is_unstarted and is_wanted and is_last and self._state.cluster_version >= 3

    def _lose(self, at: Moment, launch: Launch, job: CronJob, reason: str) -> Action:
        next_worker, at_ms = "", 0
        if launch.cancel_reason:
            reason += f"; cancellation had been requested: {launch.cancel_reason}"
        elif withdrawal := self._withdrawal_reason(launch, job):
            reason += f"; {withdrawal}"
        elif should_retry_loss(job.spec, launch) or waits_for_task(job.spec, launch):
            if launch.state is LaunchState.RUNNING:
                at_ms = retry_at_ms(job.spec, launch, at.wall)
            else:
                next_worker = self._next_worker(launch, job)
                self._slots.take(next_worker)
                at_ms = 0 if next_worker else at.wall
        elif attempts_exhausted(job.spec, launch):
            reason += f"; attempt {launch.attempt} was the last"
        return self._propose(launch, commands.lose(launch, reason, next_worker, at_ms))

    def _assign(self, at: Moment, job: CronJob, launch: Launch) -> list[Action]:
        """Assign a WAITING launch to a worker, keep waiting, or abandon it at its start deadline."""
        key, tracked = launch.key, self._attempts[launch.key]
        if withdrawal := self._withdrawal_reason(launch, job):
            # A lost attempt may have started unseen, so its launch must not be recorded as cancelled.
            end = commands.lose if launch.earlier_attempts else commands.cancel
            return [self._propose(launch, end(launch, withdrawal))]
        if at.now < tracked.begin_at:
            self.timers.set(key, tracked.begin_at)
            return []
        worker = self._next_worker(launch, job)
        if worker:
            self._slots.take(worker)
            self._starved.discard(key)
            return [self._propose(launch, commands.assign(launch, worker))]
        self._starved.add(self._state, key)
        may_catch_up = not launch.attempts_counted and waits_without_deadline(self._state, job)
        has_running_task = launch.has_started and waits_for_task(job.spec, launch)
        if may_catch_up or has_running_task:
            tracked.ready_since = None
            return []
        if tracked.ready_since is None:
            tracked.ready_since = at.now
        deadline = Monotonic(tracked.ready_since + job.spec.start_deadline_s)
        if at.now < deadline:
            self.timers.set(key, deadline)
            return []
        what = "take the next attempt" if launch.attempts_counted else "run it"
        reason = f"no worker could {what}: {no_worker_reason(self._state, job, tracked.unfit)}"
        return [self._propose(launch, commands.lose(launch, reason))]

    def _fill_slots(self, at: Moment, node_id: str) -> list[Action]:
        """Assign launches that are waiting for a slot while this worker has free ones, highest priority first."""
        actions: list[Action] = []
        reconciled: set[str] = set()
        for job_id, _ in self._starved:
            if not self._slots.has_free(node_id):
                break
            if job_id not in reconciled and node_id in serving_workers(self._state, JOBS.of(self._state)[job_id]):
                reconciled.add(job_id)
                actions += self.reconcile_waiting(at, job_id)
        return actions

    def _next_worker(self, launch: Launch, job: CronJob) -> str:
        """Return the first eligible worker with a free slot, or "". Avoid the worker that lost the last attempt."""
        lost_on = launch.worker
        if launch.state is LaunchState.WAITING:
            last = launch.earlier_attempts[-1] if launch.earlier_attempts else None
            lost_on = last.worker if last is not None and last.state is LaunchState.LOST else ""
        eligible = [it for it in serving_workers(self._state, job) if it not in self._attempts[launch.key].unfit]
        return self._slots.choose(eligible, lost_on)

    # Bookkeeping

    def _propose(self, launch: Launch, command: command_pb2.Command) -> Action:
        command.cause = launch.cause or f"cron/{launch.job_id}/{self._state.index}"
        return self.in_flight.propose(launch.key, command)

    def _track(self, at: Moment, launch: Launch) -> TrackedAttempt:
        self._open.put(launch)
        tracked = self._attempts.get(launch.key)
        if tracked is None:
            wait_ms = wait_left_ms(JOBS.of(self._state).get(launch.job_id), launch, at.wall)
            tracked = self._attempts[launch.key] = TrackedAttempt(begin_at=Monotonic(at.now + wait_ms / 1_000))
            tracked.is_undelivered = launch.worker in self._disconnected
            if was_committed_without_slot(launch):
                # That may have been long after it was due (scheduler/backlog.py).
                deferred_ms = max(0, launch.committed_ms - launch.due_ms)
                tracked.ready_since = Monotonic(at.now - deferred_ms / 1_000)
        return tracked

    def _drop(self, key: LaunchKey) -> TrackedAttempt | None:
        self._open.drop(key)
        self._starved.discard(key)
        self.timers.set(key, None)
        return self._attempts.pop(key, None)


def _may_be_withdrawn(launch: Launch) -> bool:
    """Return whether a pause or an edit can end a launch. Manual launches go on, and so do the retries of a run."""
    return launch.trigger is LaunchTrigger.SCHEDULE and not launch.has_started


def _recall_reason(launch: Launch, *, before: CronJob, after: CronJob) -> str:
    """Return why a change of its job takes a launch back from its worker, or ""."""
    if launch.state is not LaunchState.COMMITTED or launch.cancel_reason:
        return ""
    if before.spec != after.spec:
        return "the job was changed"
    if before.owner != after.owner and launch.worker != after.owner:
        return "the job has moved"
    return ""
