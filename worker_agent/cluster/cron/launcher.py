"""Run dispatched launches, each token at most once, and keep their results until the leader acknowledges them.

A token `(job, scheduled time, attempt)` is durable before its process starts, and a result is durable before it is
reported. Neither a repeated dispatch nor a crash can therefore start a token twice or lose a result.

    cause                                 result
    the process exits                     SUCCEEDED or FAILED
    timeout                               TIMED_OUT
    `stop_launch` from the leader         CANCELLED; a pending run never starts
    the end of a shutdown's grace         LOST
    lease expiry, crash                   none

A run without a result is left out of the next Hello and heartbeat. The leader then marks it lost and applies the retry
policy. This is safe only if its processes are gone, so `start` kills leftovers before the first Hello. A process that
exits after the lease has expired never counts as a success: the launch may already belong to another worker.

The lease stops a run only to make room for its retry. An attempt that no retry can follow needs the lease to start, and
then goes on until its timeout (`Launch.timeout_without_lease_s`). The leader waits that long for its result.

A dispatch arrives `start_in_ms` early, so that neither writing its record nor a command's confinement delays the start.
The process is set up at once, and held until it is due (hold.py). A run has not started until it is released: the
leader can recall it, and it is declined if the lease ends or the agent shuts down.

The worker has no queue. It declines a dispatch if all `launches_max` slots are in use, it is shutting down, the log
is not writable, no process can be created, or the platform cannot run the job. The decline is recorded (see
results.py) and then reported. The leader picks another worker or queues the launch, so priorities apply cluster-wide
and no launch waits for a busy worker while another is idle.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import subprocess
import uuid
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model import Clock, Monotonic
from coordinator.common.model.clock import NO_LEASE
from coordinator.common.model.cron import ROOT_USER
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.threads import in_thread
from worker_agent.base.process.child import OutOfResources, RunProcess
from worker_agent.base.process.confinement.plan import NO_CONFINEMENT, Confinement
from worker_agent.base.process.exec_limited import NOT_STARTED_STATUS
from worker_agent.base.process.finder import OrphanSweeper, RunFinder, kill_runs
from worker_agent.base.process.watchdog import Watchdog
from worker_agent.cluster.cron.command import (
    build_arguments,
    build_environment,
    describe_failure,
    is_held,
    key_of,
    token_of,
    unsupported_reason,
)
from worker_agent.cluster.cron.hold import Hold
from worker_agent.cluster.cron.launch_log import Begin, CommitQueue, CronJournalEntry, LaunchLog
from worker_agent.cluster.cron.output import LaunchKey, LaunchOutputs, RunOutput
from worker_agent.cluster.cron.program_check import ProgramCheck, ProgramChecker
from worker_agent.cluster.cron.results import NEVER_RAN, ResultReporter
from worker_agent.cluster.cron.start_limit import StartLimit, lower_priority_if_crowded
from worker_agent.cluster.cron.task_launch import LaunchTask
from worker_agent.cluster.labels import takes_root_jobs

_log = logging.getLogger(__name__)
SHUTDOWN_REASON = "the worker agent is shutting down"
TASK_RESULT_WAIT_S = 1.0
"""How long a shutdown waits for the result of a job's task, which may have just ended. A later attempt finds it too."""
REPORTED_OUTPUT_BYTES = 1_024
"""The tail of a run's output that the masters store in the history."""


@dataclass(slots=True)
class CronRun:
    """An accepted dispatch. It holds a slot, and starts when it is due."""

    dispatch: session_pb2.LaunchDispatch
    key: LaunchKey
    output: RunOutput
    program: ProgramCheck | None
    """None if the job submits a task."""
    start_at: Monotonic
    """When to start the program. Dispatches arrive slightly ahead of time."""
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    run_id: str = field(default_factory=lambda: uuid.uuid4().hex)
    process: RunProcess | None = None
    hold: Hold | None = None
    """Set if the process waits to be released."""
    is_pending: bool = True
    """Whether the program or task can still be kept from starting."""
    running: session_pb2.LaunchReport | None = None
    """The RUNNING report, once the program has started."""
    cancelled: str = ""
    """Why the leader cancelled the run; empty if it did not."""
    abandoned: str = ""
    """Why this agent gave the run up. It is declined if it has not started, and otherwise has no result."""
    is_shut_down: bool = False
    """Whether the agent is shutting down, and can wait no longer for the run."""
    timeout_at: Monotonic = NO_LEASE
    """When its timeout ends, once it has started."""
    grace_s: float = math.inf
    """Time allowed for a graceful exit. Invariant: never increases."""

    @property
    def token(self) -> str:
        return self.key.token

    @property
    def needs_lease(self) -> bool:
        """Whether the end of the lease ends the run."""
        allowed_s = self.dispatch.launch.timeout_without_lease_s
        if self.is_pending or not allowed_s:
            return True
        # If the job was edited before the dispatch, its timeout can be longer than the leader would wait.
        return self.dispatch.spec.timeout_s > allowed_s

    async def wait_until_due(self, clock: Clock) -> None:
        """Wait until the start time or a stop request."""
        while not self.stop.is_set() and (left_s := self.start_at - clock.monotonic()) > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await self.stop.wait()

    async def check_program(self) -> None:
        """Abandon the run if reading its executable hangs."""
        if self.program and (problem := await self.program.wait()):
            self.abandoned = self.abandoned or problem

    def abandon(self, reason: str, grace_s: float) -> None:
        """Give the run up, and stop it within `grace_s`."""
        self.abandoned = reason
        self.stop_within(grace_s)

    def stop_within(self, grace_s: float) -> None:
        """Request a stop within `grace_s`, shortening any stop already in progress."""
        self.grace_s = min(self.grace_s, grace_s)
        if self.process is not None:
            self.process.shorten_grace(grace_s)
        self.stop.set()


def report_of(
    key: LaunchKey, state: types_pb2.LaunchState.ValueType = types_pb2.LAUNCH_STATE_UNSPECIFIED, **fields: Any
) -> session_pb2.LaunchReport:
    """Build a report for an attempt."""
    return session_pb2.LaunchReport(
        job_id=key.job_id, scheduled_at_unix_ms=key.scheduled_at_ms, attempt=key.attempt, state=state, **fields
    )


@dataclass(slots=True)
class LaunchStats:
    """Launch outcomes since this agent started, for /health and /metrics."""

    by_outcome: Counter[str] = field(default_factory=Counter)
    failing: set[str] = field(default_factory=set)
    _last: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Scheduled time and attempt of each job's last counted result, used to ignore repeated reports."""

    def count(self, report: session_pb2.LaunchReport) -> None:
        """Count a result. RUNNING reports and repeats are ignored."""
        token = (report.scheduled_at_unix_ms, report.attempt)
        if report.state == types_pb2.LAUNCH_STATE_RUNNING or self._last.get(report.job_id) == token:
            return
        self._last[report.job_id] = token
        if report.decline:
            self.by_outcome["declined"] += 1
            return  # The leader reassigns it.
        name = types_pb2.LaunchState.Name(report.state).removeprefix("LAUNCH_STATE_").lower()
        self.by_outcome[name] += 1
        if report.state == types_pb2.LAUNCH_STATE_CANCELLED:
            return  # A cancellation says nothing about the job's health.
        if report.state == types_pb2.LAUNCH_STATE_SUCCEEDED:
            self.failing.discard(report.job_id)
        else:
            self.failing.add(report.job_id)


class Launcher:
    """Runs one worker's launches on one event loop. Disk I/O happens in threads."""

    def __init__(
        self,
        directory: Path,
        settings: WorkerSettings,
        worker_id: str,
        clock: Clock,
        on_report: Callable[[session_pb2.LaunchReport], None],
        has_lease: Callable[[], bool] = lambda: True,
        lease_grace_s: float = 1.0,
        launch_task: LaunchTask | None = None,
        confinement: Confinement = NO_CONFINEMENT,
        app_variables: Callable[[], AbstractAsyncContextManager[Mapping[str, str] | None]] | None = None,
    ) -> None:
        """Create a launcher that calls `on_report` on the event loop.

        `lease_grace_s` limits graceful shutdown after the lease expires: all processes must be gone before the leader
        considers the lease expired. `launch_task` is required for jobs that have a task.
        `app_variables` yields the environment of the app's release, if it has one, for as long as a Python job runs.
        """
        self._worker_id = worker_id
        self._directory = directory
        self._settings = settings
        self._clock = clock
        self._on_report = on_report
        self._has_lease = has_lease
        self._launch_task = launch_task
        self._confinement = confinement
        self._app_variables = app_variables
        self._lease_grace_s = min(lease_grace_s, settings.stop_grace_s)
        self._launch_log: LaunchLog | None = None
        self._commits: CommitQueue | None = None
        self.outputs = LaunchOutputs(
            directory,
            run_bytes_max=settings.run_output_bytes_max,
            all_bytes_max=settings.total_output_bytes_max,
            tail_bytes_max=REPORTED_OUTPUT_BYTES,
        )
        self._runs: dict[str, CronRun] = {}
        """Accepted dispatches, by token."""
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """Invariant: has the same keys as `_runs`."""
        self._results: ResultReporter | None = None
        self._refused: dict[str, str] = {}
        """The last logged refusal per token, kept until the final ack so that it is logged once."""
        self.is_draining = False
        """Whether a shutdown has begun, so that every dispatch is declined."""
        self._programs = ProgramChecker()
        self._finder = RunFinder()
        self.watchdog = Watchdog(self._lease_grace_s)
        self._lease_until = NO_LEASE
        self._orphans = OrphanSweeper(self.watchdog.end)
        self._start_limit = StartLimit()
        """It also limits process starts to one per loop iteration, because each blocks the loop until exec."""
        self._release_limit = StartLimit()
        """Separate, so that a run that is due does not wait for the setup of later ones."""
        self._stopping = False

    async def start(self) -> None:
        """Load the launch log and kill processes left by a previous agent. Raises CorruptData or OSError.

        Must finish before the first Hello, so that `pending_reports` includes the previous agent's results.
        """
        self._launch_log = await in_thread(LaunchLog, self._directory)
        self._commits = CommitQueue(self._launch_log)
        self._results = ResultReporter(self._commits, self._clock, self._on_report)
        self.watchdog.start()
        await self.outputs.start()
        if unfinished := self._launch_log.unfinished():
            if killed := await in_thread(kill_runs, {entry.run for entry in unfinished} - {NEVER_RAN}):
                _log.warning("killed %d launch processes left by a previous agent", killed)
            for entry in unfinished:
                self._commits.mark_acked(entry.token)

    @property
    def running(self) -> int:
        """Number of occupied slots."""
        return len(self._tasks)

    @property
    def waiting(self) -> int:
        """Number of accepted launches that are due but have not started yet."""
        now = self._clock.monotonic()
        return sum(run.running is None and run.start_at <= now for run in self._runs.values())

    @property
    def slots_free(self) -> int:
        """Number of additional dispatches that would be accepted now."""
        is_closed = self.is_draining or (self._results is not None and self._results.problem)
        return 0 if is_closed else max(0, self._settings.launches_max - len(self._tasks))

    async def launch(self, dispatch: session_pb2.LaunchDispatch) -> None:
        """Accept or decline a dispatch without waiting for the run. A known token is only reported again."""
        key = key_of(dispatch.launch)
        if self._answer_if_settled(key):
            return
        run = self._runs.get(key.token)
        if run is not None:
            if run.running is not None:
                self._on_report(run.running)
            return
        entry = self._require_launch_log().get(key.token)
        if entry is not None:
            self._report_again(key, entry)
            return
        decline = self._check_admission(dispatch)
        if decline is not None:
            self._require_results().refuse(report_of(key, decline=decline[0], reason=decline[1]))
            return
        start_at = Monotonic(self._clock.monotonic() + dispatch.start_in_ms / 1_000)
        program = None if dispatch.spec.task else self._programs.check(dispatch.spec)
        run = CronRun(dispatch, key, self.outputs.begin(key), program, start_at)
        self._runs[key.token] = run
        self._tasks[key.token] = asyncio.create_task(self._run_and_release(run), name=f"launch {key.token}")

    def _answer_if_settled(self, key: LaunchKey) -> bool:
        """Return whether no message can change a launch any more. A result that is still buffered is reported again."""
        if self._stopping or self._require_results().is_refusing(key.token):
            return True
        buffered = self._require_results().get_buffered(key.token)
        if buffered is not None:
            self._on_report(buffered)
        return buffered is not None

    def _report_again(self, key: LaunchKey, entry: CronJournalEntry) -> None:
        """Report what became of an attempt that is only in the launch log."""
        if entry.report is not None:
            self._on_report(entry.report)
        elif entry.run == NEVER_RAN:
            # A crash lost the report, but the launch log still says that this token must not start.
            again = "the attempt was declined or cancelled before the worker restarted"
            self._require_results().refuse(report_of(key, decline=session_pb2.LAUNCH_DECLINE_BUSY, reason=again))
        else:
            _log.warning("launch %s already started and has no result; not starting it again", key.token)
            reason = "the attempt started earlier and left no result"
            self._on_report(report_of(key, types_pb2.LAUNCH_STATE_LOST, reason=reason))

    def _check_admission(
        self, dispatch: session_pb2.LaunchDispatch
    ) -> tuple[session_pb2.LaunchDecline.ValueType, str] | None:
        """Return the kind of decline and its reason, or None to accept the dispatch."""
        if self.is_draining:
            return session_pb2.LAUNCH_DECLINE_BUSY, SHUTDOWN_REASON
        if refusal := unsupported_reason(dispatch.spec):
            return session_pb2.LAUNCH_DECLINE_UNFIT, refusal
        if dispatch.spec.user == ROOT_USER and not takes_root_jobs(self._settings):
            return (
                session_pb2.LAUNCH_DECLINE_UNFIT,
                'user = "root" needs a worker that runs as root with allow_root_jobs',
            )
        if self._require_results().problem:
            return session_pb2.LAUNCH_DECLINE_BUSY, self._require_results().problem
        if not self.slots_free:
            return session_pb2.LAUNCH_DECLINE_BUSY, f"all {self._settings.launches_max} slots are in use"
        return None

    async def stop_launch(self, stop: session_pb2.LaunchStop) -> None:
        """Stop a launch or prevent it from starting, and report its outcome (again, if it had finished)."""
        key, reason = key_of(stop.token), stop.reason or "cancelled"
        if self._answer_if_settled(key):
            return
        run = self._runs.get(key.token)
        if run is not None:
            if run.cancelled or (stop.only_if_pending and not run.is_pending):
                return
            run.cancelled = reason
            run.stop_within(self._settings.stop_grace_s)
            return
        entry = self._require_launch_log().get(key.token)
        if entry is not None:
            self._report_again(key, entry)
        else:
            self._require_results().refuse(report_of(key, types_pb2.LAUNCH_STATE_CANCELLED, reason=reason))

    def set_lease_end(self, until: Monotonic) -> None:
        """Update the lease expiry, at which the watchdog kills the runs if this agent cannot."""
        self._lease_until = until
        self.watchdog.set_lease_end(until)

    def end_lease(self, reason: str) -> None:
        """Abandon the runs that need the lease, including all that have not started."""
        for run in self._runs.values():
            if run.needs_lease:
                run.abandon(reason, self._lease_grace_s)
        self._orphans.sweep_now()

    def pending_reports(self) -> list[session_pb2.LaunchReport]:
        """Return the reports for a Hello: running launches and unacknowledged results."""
        finished = self._finished()
        named = {key_of(report) for report in finished}
        running = [run.running for run in self._runs.values() if run.running is not None and run.key not in named]
        return finished + running

    def known_launches(self) -> list[session_pb2.LaunchToken]:
        """Return the tokens for a heartbeat: every accepted dispatch whose result is not yet acknowledged."""
        ended = [key_of(report) for report in self._finished()]
        known = dict.fromkeys(ended + [run.key for run in self._runs.values()])
        return [
            session_pb2.LaunchToken(job_id=job_id, scheduled_at_unix_ms=scheduled_at_ms, attempt=attempt)
            for job_id, scheduled_at_ms, attempt in known
        ]

    def latest_attempt(self, job_id: str, scheduled_at_ms: int) -> int:
        """Return the highest attempt of a launch known to have run here, or 0."""
        known = [
            attempt for attempt, run in self._require_launch_log().attempts(job_id, scheduled_at_ms) if run != NEVER_RAN
        ]
        return max((*known, *self.outputs.attempts(job_id, scheduled_at_ms)), default=0)

    def knows(self, key: LaunchKey) -> bool:
        """Return whether the launch log or the stored output shows that the attempt ran here."""
        entry = self._require_launch_log().get(key.token)
        ran = entry is not None and entry.run != NEVER_RAN
        return ran or key.attempt in self.outputs.attempts(*key[:2])

    async def on_ack(self, ack: session_pb2.LaunchReportAck) -> None:
        """Handle the leader's ack of a report. A refusal is logged once per run."""
        token, is_final = token_of(ack), ack.state != types_pb2.LAUNCH_STATE_RUNNING
        if ack.refusal and self._refused.get(token) != ack.refusal:
            suffix = "" if is_final else "; the run continues, but its result will be ignored"
            _log.warning("the report of launch %s was refused: %s%s", token, ack.refusal, suffix)
        if not is_final and ack.refusal and token in self._runs:
            self._refused[token] = ack.refusal
        if is_final:
            self._refused.pop(token, None)
            self._require_results().mark_acked(token)

    async def drain(self, grace_s: float) -> None:
        """Begin a shutdown: decline every launch that has not started, and wait up to `grace_s` for the processes.

        A launch that waits for a task does not delay it. That task may not even run before the worker is back.
        """
        self.is_draining = True
        self._decline_pending()
        runs = {token: self._runs[token] for token in self._tasks}
        awaited = {self._tasks[token] for token, run in runs.items() if run.is_pending or not run.dispatch.spec.task}
        if awaited:
            await asyncio.wait(awaited, timeout=grace_s)

    async def stop_all(self, grace_s: float | None = None) -> None:
        """Stop the runs for a shutdown, and wait until their results are reported. They get `grace_s` to exit."""
        self._decline_pending()
        for run in self._runs.values():
            if not run.is_pending:
                run.is_shut_down = True
                run.stop_within(self._settings.stop_grace_s if grace_s is None else grace_s)
        if self._tasks:
            await asyncio.wait(set(self._tasks.values()))

    def _decline_pending(self) -> None:
        for run in self._runs.values():
            if run.is_pending:
                run.abandon(SHUTDOWN_REASON, 0.0)

    async def stop(self, grace_s: float | None = None) -> None:
        """Stop accepting dispatches, stop all runs and close the launch log."""
        self._stopping = True
        await self.stop_all(grace_s)
        if self._results is not None:
            await self._results.close()
        await self._orphans.stop()
        if self._commits is not None:
            await self._commits.close()
        await self.watchdog.stop()
        await self.outputs.close()

    def _require_launch_log(self) -> LaunchLog:
        assert self._launch_log is not None, "call Launcher.start() first"
        return self._launch_log

    def _require_commits(self) -> CommitQueue:
        assert self._commits is not None, "call Launcher.start() first"
        return self._commits

    def _require_results(self) -> ResultReporter:
        assert self._results is not None, "call Launcher.start() first"
        return self._results

    def _finished(self) -> list[session_pb2.LaunchReport]:
        """Return the unacknowledged results."""
        return [] if self._launch_log is None else self._launch_log.unacked() + self._require_results().buffered

    async def _run_and_release(self, run: CronRun) -> None:
        """Run one launch, then always free its slot and remove it from heartbeats."""
        try:
            await self._execute(run)
        except Exception:
            _log.exception("launch %s has no result because of an internal launcher error", run.token)
        finally:
            del self._tasks[run.token], self._runs[run.token]
            if run.process is not None:
                self._orphans.add(run.run_id)
            else:
                self.watchdog.end(run.run_id)
            if run.abandoned:  # No result is reported, so no ack will remove this entry.
                self._refused.pop(run.token, None)
            if run.hold is not None:
                run.hold.close()
            run.output.end()

    async def _execute(self, run: CronRun) -> None:
        report = report_of(run.key)
        try:
            await self._require_commits().commit(Begin(run.token, run.run_id))
        except OSError as error:
            self._require_results().decline_unwritten(report, error)
            return
        if run.dispatch.spec.task:
            await run.wait_until_due(self._clock)
            await self._run_task(run, report)
        else:
            await self._run_process(run, report)
        if run.needs_lease and not run.abandoned and NO_LEASE < self._lease_until <= self._clock.monotonic():
            run.abandoned = "the session lease expired while the agent was stalled"
        if run.running is None and run.abandoned:
            await self._require_results().decline(report, run.abandoned)
            return
        if run.abandoned:
            _log.warning("launch %s aborted: %s", run.token, run.abandoned)
            self._require_commits().mark_acked(run.token)
            return
        await self._require_results().finish(report)

    def _confinement_of(self, spec: types_pb2.CronJobSpec) -> Confinement:
        """Confinement drops root's capabilities, so a confined backup would silently lack other users' files."""
        return NO_CONFINEMENT if spec.user == ROOT_USER else self._confinement

    def _may_start(self, run: CronRun, report: session_pb2.LaunchReport) -> bool:
        """Return whether a run may start. If not, the reason is in `report` or `run.abandoned`."""
        if not self._has_lease():
            run.abandoned = run.abandoned or "the session lease expired before the start"
        if run.abandoned or run.cancelled:
            report.state, report.reason = types_pb2.LAUNCH_STATE_CANCELLED, run.cancelled
            return False
        return True

    def _note_start(self, run: CronRun, report: session_pb2.LaunchReport) -> None:
        run.is_pending = False
        run.timeout_at = Monotonic(self._clock.monotonic() + run.dispatch.spec.timeout_s)
        report.started_unix_ms = self._clock.wall_ms()

    def _report_running(self, run: CronRun, report: session_pb2.LaunchReport) -> None:
        run.running = report_of(
            run.key, types_pb2.LAUNCH_STATE_RUNNING, started_unix_ms=report.started_unix_ms, task_id=report.task_id
        )
        self._on_report(run.running)

    async def _run_task(self, run: CronRun, report: session_pb2.LaunchReport) -> None:
        """Submit the job's task, wait for its end, a timeout or a stop request, and record the outcome in `report`."""
        assert self._launch_task is not None, "pass `launch_task` to the Launcher"
        if not self._may_start(run, report):
            return
        self._note_start(run, report)
        timeout_s = run.dispatch.spec.timeout_s
        self._report_running(run, report)

        def on_submitted(task_id: str) -> None:
            report.task_id = task_id
            self._report_running(run, report)

        task = self._launch_task(run.dispatch, run.output.feed, on_submitted)
        stopped = asyncio.create_task(run.stop.wait())
        try:
            await asyncio.wait({task.outcome, stopped}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if run.is_shut_down:
                await asyncio.wait({task.outcome}, timeout=min(run.grace_s, TASK_RESULT_WAIT_S))
            if task.outcome.done():
                report.state, report.reason = task.outcome.result()
            elif run.is_shut_down and not run.cancelled:
                report.state = types_pb2.LAUNCH_STATE_LOST
                report.reason = f"{self._worker_id} was shut down while it waited for the task, which goes on"
            elif run.cancelled or not run.abandoned:
                await task.cancel(min(run.grace_s, self._settings.stop_grace_s))
                report.state = types_pb2.LAUNCH_STATE_CANCELLED if run.cancelled else types_pb2.LAUNCH_STATE_TIMED_OUT
                report.reason = run.cancelled or f"stopped after its timeout of {timeout_s:g} s"
        finally:
            stopped.cancel()
            await task.close()
        report.exit_status, report.output = int(report.state != types_pb2.LAUNCH_STATE_SUCCEEDED), run.output.tail

    async def _run_process(self, run: CronRun, report: session_pb2.LaunchReport) -> None:
        spec = run.dispatch.spec
        # A Python job is not set up early, because it must get the release that is current when it is due.
        if spec.python or not is_held(spec, self._confinement_of(spec)):
            await run.wait_until_due(self._clock)
        await run.check_program()
        async with AsyncExitStack() as stack:
            app_variables = None
            if spec.python and self._app_variables:
                try:
                    app_variables = await stack.enter_async_context(self._app_variables())
                except CoordinatorError as error:
                    run.abandoned = f"cannot get the app's release ({type(error).__name__})"
                    return
            run.process = await self._start_process(run, report, app_variables)
            if run.process is None:
                return
            try:
                if run.hold is None or await self._release(run, report):
                    if not run.needs_lease:
                        self.watchdog.extend(run.run_id, run.timeout_at)
                    self._report_running(run, report)
                    await self._supervise(run, run.process, report)
                else:
                    await run.process.stop(0.0)
            except BaseException:
                await run.process.stop(0.0)
                raise

    async def _start_process(
        self, run: CronRun, report: session_pb2.LaunchReport, app_variables: Mapping[str, str] | None
    ) -> RunProcess | None:
        """Create the process, or return None with the reason in `report` or `run.abandoned`."""
        spec = run.dispatch.spec
        arguments = build_arguments(spec, self._confinement_of(spec))
        try:
            environment = build_environment(
                run.dispatch, self._worker_id, self._confinement_of(spec), app_variables=app_variables
            )
            async with self._start_limit.turn:
                if not (run.abandoned or run.cancelled):
                    await self._start_limit.wait()
                if not self._may_start(run, report):
                    return None
                if is_held(spec, self._confinement_of(spec)):
                    run.hold = Hold()
                else:
                    self._note_start(run, report)
                stdin = subprocess.DEVNULL if run.hold is None else run.hold.stdin.fileno()
                self.watchdog.begin(run.run_id)
                process = await RunProcess.start(
                    arguments, environment, run.run_id, run.output, self._finder, stdin=stdin
                )
                if run.hold is not None:
                    run.hold.stdin.close()
                self._start_limit.add(process.process_id, run.hold)
        except OutOfResources as error:
            run.abandoned, report.started_unix_ms = f"cannot create a process: {error.strerror}", 0
            return None
        except (OSError, ValueError) as error:
            report.state = types_pb2.LAUNCH_STATE_FAILED
            report.reason = f"could not start {arguments[0]!r}: {error}"
            report.exit_status, report.started_unix_ms = NOT_STARTED_STATUS, self._clock.wall_ms()
            return None
        run.output.on_full = lambda is_full: process.set_reading(not is_full)
        return process

    async def _release(self, run: CronRun, report: session_pb2.LaunchReport) -> bool:
        """Release a held process when it is due, or return False with the reason in `report` or `run.abandoned`."""
        assert run.hold is not None
        assert run.process is not None
        await run.wait_until_due(self._clock)
        async with self._release_limit.turn:
            if not (run.abandoned or run.cancelled):
                await self._release_limit.wait()
            if not self._may_start(run, report):
                return False
            self._note_start(run, report)
            run.hold.release()
            self._release_limit.add(run.process.process_id)
        return True

    async def _supervise(self, run: CronRun, process: RunProcess, report: session_pb2.LaunchReport) -> None:
        """Wait for exit, timeout or a stop request, and record the outcome in `report`."""
        spec = run.dispatch.spec
        ended, stopped = asyncio.create_task(process.wait()), asyncio.create_task(run.stop.wait())
        is_backlog = self.waiting > self._settings.launches_max // 2
        lowered = asyncio.create_task(lower_priority_if_crowded(process.process_id, self._tasks, is_backlog=is_backlog))
        try:
            await asyncio.wait({ended, stopped}, timeout=spec.timeout_s, return_when=asyncio.FIRST_COMPLETED)
            lowered.cancel()
            if process.has_ended:  # A child may briefly keep the output pipe open.
                await asyncio.wait({ended})
            if ended.done() and run.needs_lease and not self._has_lease():
                run.abandoned = run.abandoned or "the process exited after the session lease expired"
            if ended.done():
                report.exit_status = ended.result()
                report.reason = describe_failure(report.exit_status, spec, run.output.tail)
                succeeded = report.exit_status == 0
                report.state = types_pb2.LAUNCH_STATE_SUCCEEDED if succeeded else types_pb2.LAUNCH_STATE_FAILED
            elif run.cancelled:
                report.exit_status = await process.stop(run.grace_s)
                report.state, report.reason = types_pb2.LAUNCH_STATE_CANCELLED, run.cancelled
            elif run.is_shut_down:
                report.exit_status = await process.stop(run.grace_s)
                report.state = types_pb2.LAUNCH_STATE_LOST
                report.reason = f"stopped by a shutdown of {self._worker_id}"
            else:
                grace_s = self._settings.stop_grace_s if self._has_lease() else self._lease_grace_s
                report.exit_status = await process.stop(min(run.grace_s, grace_s))
                report.state = types_pb2.LAUNCH_STATE_TIMED_OUT
                report.reason = f"stopped after its timeout of {spec.timeout_s:g} s"
        finally:
            for task in (ended, stopped, lowered):
                task.cancel()
            await asyncio.wait({ended, stopped, lowered})
        report.output = run.output.tail
