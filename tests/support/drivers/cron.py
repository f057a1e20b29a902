"""Drive CronControl over the real state machine with a manual clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import pytest

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.common.config.sections.cron import CronSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import ManualClock, Monotonic, WallMs
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.cron import CronJobSpec, Launch, LaunchState
from coordinator.common.model.errors import OutcomeUnknown
from coordinator.core.control.interface import (
    Action,
    Applied,
    Event,
    HeartbeatReceived,
    LaunchReported,
    ProposalEnded,
    Propose,
    Reaction,
    SendToNode,
    SessionClosed,
    SessionOpened,
    Tokens,
)
from coordinator.core.control.timers import SubjectBatcher
from coordinator.core.machine.machine import apply
from coordinator.core.machine.state import Change, State
from coordinator.core.machine.validate import validate, validate_step
from coordinator.features.cron.actions import SendLaunch, StopLaunch
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.features.cron.machine.tables import LAUNCH_TIMES, LAUNCHES
from coordinator.features.cron.scheduler.controller import CronControl

START_MS = 1_767_268_800_000
"""2026-01-01T12:00:00Z."""
OUTLASTED_S = 310.0
"""How long an attempt without a retry counts as running after its worker has failed: the default timeout and lease."""


def every_second(**fields: Any) -> CronJobSpec:
    """Build a job that is due every second."""
    return CronJobSpec(**{"id": "tick", "schedule": "* * * * * *", "command": ("true",), **fields})


class CronHarness:
    """A simulated cluster: a log and the current leader's controller.

    While `hold` is set, proposals wait in `held`. Otherwise they are applied immediately, in order.
    """

    def __init__(
        self, *specs: CronJobSpec, workers: tuple[str, ...] = ("w1", "w2", "w3"), cluster_version: int = CLUSTER_VERSION
    ) -> None:
        self.clock = ManualClock(wall_ms=START_MS)
        self.state = State(cluster_version=cluster_version)
        self.control: CronControl | None = None
        self.orders: list[SendLaunch] = []
        self.stops: list[StopLaunch] = []
        self.acks: list[session_pb2.LaunchReportAck] = []
        self.proposed: list[command_pb2.Command] = []
        self.held: deque[Propose] = deque()
        self.hold = False
        self.wake: Monotonic | None = None
        self.on_changes: Callable[[tuple[Change, ...]], None] = lambda changes: None
        self.report_gather_s = 0.0
        """Reports are not batched unless a test sets this."""
        self._validates = False  # Validating after each new job would take quadratic time.
        self.accept(bootstrap_cluster=command_pb2.BootstrapCluster(cluster_id="c1", shards=1))
        for worker in workers:
            self.add_worker(worker)
        for spec in specs:
            self.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(spec), source="api"))
            self.assign(spec.id, *workers)
        validate(self.state)
        self._validates = True

    # The log

    def accept(self, **operation: Any) -> None:
        """Apply a command from outside the controller and assert that it is accepted."""
        result = self.apply(command_pb2.Command(cause="test", **operation))
        assert result.HasField("applied"), result

    def apply(self, command: command_pb2.Command) -> command_pb2.CommandResult:
        """Append a command to the log and notify the leader's controller of the changes."""
        transition = apply(self.state, command, self.state.index + 1, self.clock.wall_ms())
        if self._validates:
            validate(transition.state)
            validate_step(self.state, transition.state)
        self.state = transition.state
        self.on_changes(transition.changes)
        self.feed(Applied(transition.state, transition.changes))
        return transition.result

    def add_worker(self, name: str, incarnation: str = "1") -> None:
        """Register and activate a worker."""
        node = types_pb2.Node(id=name, incarnation=incarnation, weight=1.0, grpc_address=f"{name}:1")
        self.accept(register_node=command_pb2.RegisterNode(node=node))
        self.accept(activate_node=command_pb2.ActivateNode(node_id=name, incarnation=incarnation))

    def suspect(self, name: str, incarnation: str = "1") -> None:
        """Mark a worker as suspect."""
        self.accept(suspect_node=command_pb2.SuspectNode(node_id=name, incarnation=incarnation, reason="test"))

    def expire(self, name: str, incarnation: str = "1") -> None:
        """Expire a worker's lease."""
        self.accept(expire_node=command_pb2.ExpireNode(node_id=name, incarnation=incarnation, reason="test"))

    def shut_down(self, name: str, incarnation: str = "1") -> None:
        """Record a worker's Goodbye."""
        self.accept(expire_node=command_pb2.ExpireNode(node_id=name, incarnation=incarnation, is_clean=True))

    def assign(self, job_id: str, *workers: str) -> None:
        """Assign a job's owner and standbys."""
        assignment = command_pb2.AssignJobs.Assignment(
            job_id=job_id, owner=workers[0] if workers else "", standbys=workers[1:]
        )
        self.accept(assign_jobs=command_pb2.AssignJobs(assignments=[assignment]))

    # The leader

    def lead(self, dispatch_timeout_s: float = 5.0, catch_up_per_s: float = 10.0, commit_ahead_s: float = 0.0) -> None:
        """Start a new leader, discarding the old leader's pending proposals.

        Launches are committed at their due time unless `commit_ahead_s` is set.
        """
        self.held.clear()
        settings = CronSettings(dispatch_timeout_s=dispatch_timeout_s, catch_up_per_s=catch_up_per_s)
        now, wall = self.clock.monotonic(), self.clock.wall_ms()
        with pytest.MonkeyPatch.context() as patch:
            for module in ("scheduler.controller", "launches.tracker"):
                patch.setattr(f"coordinator.features.cron.{module}.COMMIT_AHEAD_MS", round(commit_ahead_s * 1_000))
            self.control = CronControl(self.state, ClusterConfig(masters=(), cron=settings), Tokens(), now, wall)
        self.control._reported = SubjectBatcher(self.report_gather_s)
        self.advance(0)

    def feed(self, event: Event) -> None:
        """Deliver an event to the controller and execute its actions."""
        if self.control is not None:
            self._do(self.control.on_event(self.clock.monotonic(), self.clock.wall_ms(), event))

    def advance(self, seconds: float) -> None:
        """Advance the clock, waking the controller at the times it requested."""
        end = self.clock.monotonic() + seconds
        while self.control is not None and self.wake is not None and self.wake < end:
            self.clock.advance(max(0.0, self.wake - self.clock.monotonic()))
            before, proposed = self.wake, len(self.proposed)
            self.tick()
            assert self.wake is None or self.wake > before or len(self.proposed) > proposed, "the controller spins"
        self.clock.advance(max(0.0, end - self.clock.monotonic()))
        self.tick()

    def tick(self) -> None:
        """Wake the controller now."""
        if self.control is not None:
            self._do(self.control.on_advance(self.clock.monotonic(), self.clock.wall_ms()))

    def release(self, *, lose: bool = False, result_first: bool = False) -> None:
        """Finish the oldest held proposal: apply it, or with `lose` report an unknown outcome."""
        propose = self.held.popleft()
        if lose:
            self.feed(ProposalEnded(propose.token, None, OutcomeUnknown("the leader changed")))
            return
        if not result_first:
            self.feed(ProposalEnded(propose.token, self.apply(propose.command), None))
            return
        transition = apply(self.state, propose.command, self.state.index + 1, self.clock.wall_ms())
        self.feed(ProposalEnded(propose.token, transition.result, None))
        self.state = transition.state
        self.feed(Applied(transition.state, transition.changes))

    def _do(self, step: Reaction) -> None:
        self.wake = step.next_wake
        for action in step.actions:
            self._act(action)
        while self.held and not self.hold:
            self.release()

    def _act(self, action: Action) -> None:
        match action:
            case Propose(_, command):
                self.proposed.append(command)
                self.held.append(action)
            case SendLaunch():
                self.orders.append(action)
            case StopLaunch():
                self.stops.append(action)
            case SendToNode(_, message):
                self.acks.append(message.launch_report_ack)
            case _:
                raise AssertionError(f"not a cron action: {action}")

    # The workers

    def open_session(self, node_id: str, *launches: session_pb2.LaunchReport, session: int = 1) -> None:
        """Open a worker's session with a Hello."""
        hello = session_pb2.Hello(node=types_pb2.Node(id=node_id), launches=launches)
        self.feed(SessionOpened(session, hello))

    def close_session(self, node_id: str, session: int = 1) -> None:
        """End a worker's stream."""
        self.feed(SessionClosed(session, node_id))

    def report(self, node_id: str, report: session_pb2.LaunchReport, session: int = 1) -> None:
        """Deliver a worker's launch report."""
        self.feed(LaunchReported(session, node_id, report))

    def heartbeat(self, node_id: str, *launches: Launch, session: int = 1, slots_free: int | None = None) -> None:
        """Deliver a heartbeat with the worker's launches and, optionally, its free slots."""
        tokens = [
            session_pb2.LaunchToken(
                job_id=launch.job_id, scheduled_at_unix_ms=launch.scheduled_at_ms, attempt=launch.attempt
            )
            for launch in launches
        ]
        heartbeat = session_pb2.Heartbeat(launches=tokens, launch_slots_free=slots_free)
        self.feed(HeartbeatReceived(session, node_id, heartbeat))

    def start(self, order: SendLaunch) -> None:
        """Report a dispatched launch as running."""
        self.report(order.node_id, report_of(order.launch, LaunchState.RUNNING))

    def finish(self, order: SendLaunch, state: LaunchState = LaunchState.SUCCEEDED) -> None:
        """Report a dispatched launch as running and then finished."""
        self.start(order)
        self.report(order.node_id, report_of(order.launch, state))

    def decline(self, order: SendLaunch, *, unfit: bool = False, session: int = 1) -> None:
        """Report a dispatched launch as declined."""
        report = session_pb2.LaunchReport(
            job_id=order.launch.job_id,
            scheduled_at_unix_ms=order.launch.scheduled_at_ms,
            attempt=order.launch.attempt,
            decline=session_pb2.LAUNCH_DECLINE_UNFIT if unfit else session_pb2.LAUNCH_DECLINE_BUSY,
            reason="it needs a POSIX system" if unfit else "no slot is free",
        )
        self.report(order.node_id, report, session)

    def cancel(self, second: int, job_id: str = "tick", reason: str = "enough") -> None:
        """Request the cancellation of a launch."""
        at_ms = START_MS + second * 1_000
        cancel = command_pb2.CancelLaunch(job_id=job_id, scheduled_at_unix_ms=at_ms, reason=reason)
        self.accept(cancel_launch=cancel)

    # Inspection

    def history(self, job_id: str = "tick") -> list[Launch]:
        """Return a job's retained launches, ordered by scheduled time."""
        return [LAUNCHES.of(self.state)[(job_id, at)] for at in LAUNCH_TIMES.of(self.state).get(job_id, ())]

    def event_log(self, job_id: str = "tick") -> list[tuple[int, str]]:
        """Return the launches as (seconds since the start, state)."""
        return [((launch.scheduled_at_ms - START_MS) // 1_000, launch.state.name) for launch in self.history(job_id)]

    def launch(self, second: int, job_id: str = "tick") -> Launch:
        """Return the launch scheduled `second` seconds after the start."""
        return LAUNCHES.of(self.state)[(job_id, WallMs(START_MS + second * 1_000))]


def report_of(launch: Launch, state: LaunchState, *, has_started: bool = True) -> session_pb2.LaunchReport:
    """Build a worker's report for a launch."""
    return session_pb2.LaunchReport(
        job_id=launch.job_id,
        scheduled_at_unix_ms=launch.scheduled_at_ms,
        attempt=launch.attempt,
        state=types_pb2.LaunchState.ValueType(state.value),
        started_unix_ms=launch.scheduled_at_ms if has_started else 0,
    )
