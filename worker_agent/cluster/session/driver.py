"""Drive the session state machine: feed it events and perform its actions.

Everything runs on the agent's event loop, so no locks are needed. An event raised while actions are being performed is
queued until they finish. Assignments are written one at a time in a thread, so the loop never waits for the disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, assert_never

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.discovery.interface import Discovery
from coordinator.common.model import Monotonic
from coordinator.common.model.clock import NO_LEASE
from coordinator.common.rpc.digests import SHARD_MAP
from coordinator.common.rpc.masters import Masters
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.files import write_durably
from coordinator.common.runtime.threads import in_thread
from coordinator.common.runtime.ticks import SLACK_S
from coordinator.common.tls.credentials import Credentials
from worker_agent.cluster.replication.interface import ShardView
from worker_agent.cluster.session import interface
from worker_agent.cluster.session.assignments import AssignmentTracker, Persist
from worker_agent.cluster.session.cluster_clock import ClusterClock
from worker_agent.cluster.session.contact import LeaderContact
from worker_agent.cluster.session.interface import Phase
from worker_agent.cluster.session.machine import WorkerSession
from worker_agent.cluster.session.stream import MasterStream

START_REPORT_DELAY_S = 0.05
"""Delay before a RUNNING report. A shorter run sends only its result, which includes the start time."""
PERSIST_RETRY_S = 1.0
"""Delay before retrying a failed assignment write."""

_log = logging.getLogger(__name__)


class LaunchRunner(Protocol):
    """Runs the cron job launches that the leader dispatches to this worker."""

    @property
    def slots_free(self) -> int:
        """Number of additional cron launches that this worker would accept now."""
        ...

    async def launch(self, dispatch: session_pb2.LaunchDispatch) -> None:
        """Accept or decline a launch from the leader. Idempotent per token (job ID, scheduled time and attempt)."""
        ...

    def pending_reports(self) -> Sequence[session_pb2.LaunchReport]:
        """Return the launch reports that the leader has not acknowledged."""
        ...

    async def stop_launch(self, stop: session_pb2.LaunchStop) -> None:
        """Stop a launch or prevent it from starting, and report its outcome."""
        ...

    def set_lease_end(self, until: Monotonic) -> None:
        """Set the time at which the worker's session lease expires."""
        ...

    def end_lease(self, reason: str) -> None:
        """Abort the launches that need the session lease, which has ended."""
        ...

    def known_launches(self) -> Sequence[session_pb2.LaunchToken]:
        """Return every accepted dispatch whose result is not yet acknowledged."""
        ...

    async def on_ack(self, ack: session_pb2.LaunchReportAck) -> None:
        """Handle the leader's ack of a report."""
        ...


class ReplicaHost(Protocol):
    """The shard host interface that the driver uses."""

    def apply_copy_decisions(self, decisions: session_pb2.CopyDecisions) -> None:
        """Delete or set aside retained copies, as the leader has decided."""
        ...

    def prepare_epochs(self, epochs: Mapping[int, int]) -> None:
        """Announce the new epochs, by shard id, of an assignment that is not yet applied."""
        ...

    def follow(self, views: Sequence[ShardView], peers: Mapping[str, str], copy_bytes_per_s: int) -> None:
        """Apply a persisted assignment."""
        ...

    def reports(self) -> Sequence[session_pb2.ReplicaReport]:
        """Return the latest report of every shard."""
        ...


class HeartbeatObserver(Protocol):
    """The metrics reporter interface that the driver uses."""

    def on_heartbeat(self, heartbeat: session_pb2.Heartbeat) -> None:
        """Add samples to a heartbeat that is about to be sent."""
        ...

    def on_lease_grant(self, grant: session_pb2.LeaseGrant) -> None:
        """Record that the leader has answered a heartbeat."""
        ...


class SessionDriver:
    """Runs the session. `ended` resolves when it ends permanently, and fails only on an internal error."""

    def __init__(
        self,
        *,
        session: WorkerSession,
        assignments: AssignmentTracker,
        shards: ReplicaHost,
        launcher: LaunchRunner,
        discovery: Discovery,
        clock: ClusterClock,
        assignment_path: Path,
        metrics: Callable[[], session_pb2.NodeMetrics],
        reporter: HeartbeatObserver,
        masters: Masters,
        credentials: Credentials | None,
        contact: LeaderContact,
    ) -> None:
        self._session = session
        self._assignments = assignments
        self._shards = shards
        self._launcher = launcher
        self._discovery = discovery
        self._clock = clock
        self._assignment_path = assignment_path
        self._metrics = metrics
        self._reporter = reporter
        self._masters = masters
        self._digests = masters.digests
        self._credentials = credentials
        self._contact = contact
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[interface.End] = self._loop.create_future()
        self._lease_number = 0
        """Number of session leases that have ended. A launch that was queued under an earlier number is dropped."""
        self._lease_until = NO_LEASE
        """The session lease's expiry time, as last passed to the launcher."""
        self._storage_problem = ""
        self._sessions_opened = 0
        self._events: deque[interface.Event] = deque()
        self._is_busy = False
        self._timer: asyncio.TimerHandle | None = None
        self._streams: dict[int, MasterStream] = {}
        self._tasks = BackgroundTasks(self._on_task_error)
        self._closing = BackgroundTasks()
        self._launcher_calls: asyncio.Queue[Coroutine[Any, Any, None]] = asyncio.Queue()
        self._logged_phase = Phase.WAITING
        self._logged_problem = ""
        self._logged_refusal = ""
        self._reports: dict[int, session_pb2.ReplicaReport] = {}
        self._starts: dict[tuple[str, int, int], asyncio.TimerHandle] = {}
        """Timers that send the delayed RUNNING reports of launches, by (job ID, scheduled time, attempt)."""

    @property
    def storage_problem(self) -> str:
        """Why the assignment cannot be written; empty when it can."""
        return self._storage_problem

    @property
    def sessions_opened(self) -> int:
        """Number of sessions opened by this process."""
        return self._sessions_opened

    def start(self) -> None:
        """Start connecting to the leader."""
        self._tasks.spawn(self._call_launcher(), "launcher calls")
        self._advance()

    def stop(self, reason: str) -> None:
        """Send Goodbye. `ended` resolves when the leader answers, or after `farewell_s`."""
        self._feed(interface.StopRequested(reason))

    def report_launch(self, report: session_pb2.LaunchReport) -> None:
        """Send a launch report if a session is open. RUNNING reports are delayed by START_REPORT_DELAY_S."""
        token = report.job_id, report.scheduled_at_unix_ms, report.attempt
        if (start := self._starts.pop(token, None)) is not None:
            start.cancel()
        if report.state == types_pb2.LAUNCH_STATE_RUNNING:
            self._starts[token] = self._loop.call_later(START_REPORT_DELAY_S, self._report_start, token, report)
        else:
            self._feed(interface.ReportsReady(launches=(report,)))

    def _report_start(self, token: tuple[str, int, int], report: session_pb2.LaunchReport) -> None:
        del self._starts[token]
        self._feed(interface.ReportsReady(launches=(report,)))

    def report_replica(self, report: session_pb2.ReplicaReport) -> None:
        """Send a replica report if a session is open. Each loop iteration sends the latest report per shard."""
        if not self._reports:
            self._loop.call_soon(self._flush_reports)
        self._reports[report.shard_id] = report

    def _flush_reports(self) -> None:
        reports, self._reports = tuple(self._reports.values()), {}
        self._feed(interface.ReportsReady(replicas=reports))

    def report_stats(self, stats: session_pb2.ShardStatsReport) -> None:
        """Send shard statistics if a session is open."""
        self._feed(interface.ReportsReady(stats=stats))

    async def close(self) -> None:
        """Cancel all tasks and close all connections."""
        for timer in (*self._starts.values(), *([self._timer] if self._timer is not None else [])):
            timer.cancel()
        self._tasks.cancel()
        streams, self._streams = list(self._streams.values()), {}
        closing = [*self._closing, *(stream.close() for stream in streams)]
        await asyncio.gather(*self._tasks, *closing, return_exceptions=True)
        while not self._launcher_calls.empty():
            self._launcher_calls.get_nowait().close()

    # State machine

    def _feed(self, event: interface.Event) -> None:
        self._events.append(event)
        if not self._is_busy:
            self._run_machine(advance=False)

    def _advance(self) -> None:
        self._run_machine(advance=True)

    def _run_machine(self, *, advance: bool) -> None:
        self._is_busy = True
        try:
            step = self._session.on_advance(self._clock.monotonic()) if advance else None
            while True:
                if step is not None:
                    for action in step.actions:
                        self._perform(action)
                if not self._events:
                    break
                step = self._session.on_event(self._clock.monotonic(), self._events.popleft())
            self._publish_lease()
            # A new worker learns the id from its first Welcome, and is admitted only after it has registered with it.
            self._discovery.set_cluster_id(self._session.cluster_id)
            self._log_changes()
            self._set_timer(step)
        except Exception as error:
            _log.exception("internal error in the session")
            if not self.ended.done():
                self.ended.set_exception(error)
        finally:
            self._is_busy = False

    def _set_timer(self, step: interface.SessionOutput | None) -> None:
        if step is None:
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if step.next_wake is not None:
            delay_s = max(0.0, step.next_wake - self._clock.monotonic())
            self._timer = self._loop.call_later(delay_s and delay_s + SLACK_S, self._advance)

    def _perform(self, action: interface.Action) -> None:
        match action:
            case interface.FindMasters():
                self._tasks.spawn(self._find_masters(), "find masters")
            case interface.Dial(stream, address):
                self._dial(stream, address)
            case interface.CloseStream(stream):
                if (open_stream := self._streams.pop(stream, None)) is not None:
                    self._closing.spawn(open_stream.close(), f"close stream {stream}")
            case interface.Send(stream, request):
                self._send(stream, request)
            case interface.SendHeartbeat(stream, heartbeat):
                heartbeat.metrics.MergeFrom(self._metrics())
                self._reporter.on_heartbeat(heartbeat)
                heartbeat.launches.extend(self._launcher.known_launches())
                heartbeat.launch_slots_free = self._launcher.slots_free
                self._send(stream, session_pb2.OpenRequest(heartbeat=heartbeat))
            case interface.CollectReports(everything):
                replicas = tuple(self._shards.reports()) if everything else ()
                self._events.append(interface.ReportsReady(replicas, tuple(self._launcher.pending_reports())))
            case interface.Apply(assignment, cluster_id):
                self._masters.learn(assignment.masters)
                # Persist the shards' epochs concurrently with the assignment.
                self._shards.prepare_epochs(self._assignments.new_epochs(assignment))
                write = self._assignments.on_assignment(assignment, cluster_id)
                if write is not None:
                    self._tasks.spawn(self._persist(write), "persist assignments")
            case interface.RunLaunch(dispatch):
                launch = dispatch.launch
                _log.debug(
                    "launch %s at %d dispatched", launch.job_id, launch.scheduled_at_unix_ms, extra=_cause(dispatch)
                )
                self._launcher_calls.put_nowait(self._launch(dispatch, self._lease_number))
            case interface.StopLaunch(stop):
                self._launcher_calls.put_nowait(self._launcher.stop_launch(stop))
            case interface.SetClock(leader_ms, sent_at):
                self._clock.observe(leader_ms, sent_at)
            case interface.AbortRuns(reason):
                self._abort_runs(reason)
            case interface.Ack(ack):
                self._launcher_calls.put_nowait(self._launcher.on_ack(ack))
            case interface.ApplyCopyDecisions(decisions):
                self._shards.apply_copy_decisions(decisions)
            case interface.End():
                if not self.ended.done():
                    self.ended.set_result(action)
            case _:
                assert_never(action)

    # Actions

    def _dial(self, stream: int, address: str) -> None:
        self._streams[stream] = MasterStream(
            address,
            self._credentials,
            on_opened=lambda: self._feed(interface.StreamOpened(stream, tuple(self._launcher.pending_reports()))),
            on_response=lambda response: self._receive(stream, response),
            on_ended=lambda code, reason: self._feed(interface.StreamEnded(stream, code, reason)),
        )

    def _send(self, stream: int, request: session_pb2.OpenRequest) -> None:
        if (open_stream := self._streams.get(stream)) is not None:
            open_stream.send(request)

    async def _find_masters(self) -> None:
        found, learned = await self._discovery.masters(), self._masters.learned
        # The configuration may list masters that were removed, but a restored cluster may also be at new addresses.
        is_current = learned and self._sessions_opened
        others = (master.grpc_address for master in found if master.is_leader or not is_current)
        self._feed(interface.MastersFound((*others, *learned)))

    async def _persist(self, write: Persist | None) -> None:
        """Write pending assignments, retrying on failure. Each is applied and reported only once it is durable."""
        while write is not None:
            try:
                await in_thread(write_durably, self._assignment_path, write.content)
            except OSError as error:
                self._storage_problem = f"{self._assignment_path} cannot be written: {error.strerror or error}"
                _log.error("%s; retrying assignment %d", self._storage_problem, write.generation)
                await asyncio.sleep(PERSIST_RETRY_S)
                continue
            self._storage_problem = ""
            outcome = self._assignments.on_persisted()
            for reason in outcome.ignored:
                _log.error("assignment %d: %s", outcome.generation, reason)
            self._feed(interface.AssignmentApplied(outcome.generation))
            self._shards.follow(outcome.views, outcome.peers, outcome.copy_bytes_per_s)
            write = outcome.next_write

    def _abort_runs(self, reason: str) -> None:
        """Abort the runs and invalidate dispatches queued under the old lease. Other queued calls are kept."""
        self._launcher.end_lease(reason)
        self._lease_number += 1

    def _publish_lease(self) -> None:
        if self._session.lease_until != self._lease_until:
            self._lease_until = self._session.lease_until
            self._launcher.set_lease_end(self._lease_until)

    async def _launch(self, dispatch: session_pb2.LaunchDispatch, lease_number: int) -> None:
        if lease_number == self._lease_number:
            await self._launcher.launch(dispatch)

    async def _call_launcher(self) -> None:
        """Pass dispatches, stops and acks to the launcher in arrival order."""
        while True:
            call = await self._launcher_calls.get()
            try:
                await call
            except Exception:
                # The dispatch stays unconfirmed, so the leader resends it.
                _log.exception("the launcher failed")

    def _on_task_error(self, name: str, error: BaseException) -> None:
        _log.error("task %r failed", name, exc_info=error)
        if not self.ended.done():
            self.ended.set_exception(error)

    def _receive(self, stream: int, response: session_pb2.OpenResponse) -> None:
        """Pass a message to the state machine, logging any rejection by the leader.

        The rejection is logged here because a follower's redirect usually overwrites it before the round ends.
        """
        reason = response.farewell.reason
        is_refusal = self._session.phase is Phase.HANDSHAKING and reason and not response.farewell.final
        if is_refusal and reason != self._logged_refusal:
            self._logged_refusal = reason
            _log.warning("the leader rejected this worker; retrying: %s", reason)
        if response.HasField("shard_map_digest"):
            self._digests.amend(SHARD_MAP, response.shard_map_digest)
            return
        if response.HasField("lease_grant"):
            self._contact.note_grant()
            self._reporter.on_lease_grant(response.lease_grant)
            self._digests.announce(response.lease_grant.cache_digests, self._session.heartbeat_s)
        self._feed(interface.Received(stream, response))

    def _log_changes(self) -> None:
        """Log session opens and losses, and each new reason for failing to connect."""
        phase, problem = self._session.phase, self._session.last_problem
        if phase is Phase.OPEN and self._logged_phase is not Phase.OPEN:
            self._sessions_opened += 1
            self._logged_problem = self._logged_refusal = ""
            _log.info("session with leader %s is open", self._session.leader_id)
        elif self._logged_phase is Phase.OPEN and phase not in (Phase.OPEN, Phase.LEAVING, Phase.ENDED):
            self._logged_problem = problem
            _log.warning("session lost: %s", problem)
        elif phase is Phase.WAITING and problem and problem != self._logged_problem:
            self._logged_problem = problem
            _log.info("no session yet: %s", problem)
        self._logged_phase = phase


def _cause(dispatch: session_pb2.LaunchDispatch) -> dict[str, str]:
    return {"cause": dispatch.launch.cause}
