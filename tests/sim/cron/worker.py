"""A worker of the cron world: the real session machine, and a fake of worker_agent/cluster/cron/launcher.py.

A kill leaves the synced journal and orphaned runs, which the next agent kills before it sends Hello. The fake launcher
gives the same guarantees as the real one:

- A token is journaled before its process starts, and a result before it is reported.
- A run whose worker loses the lease is stopped and has no result, unless no retry can follow it.
- Nothing starts without a lease.
- A planned stop lets runs finish for DRAIN_S, and then reports them as stopped by a shutdown.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.model.clock import NO_LEASE
from tests.sim.cron.time import Alarm
from worker_agent.cluster.session import interface
from worker_agent.cluster.session.driver import START_REPORT_DELAY_S
from worker_agent.cluster.session.machine import WorkerSession

if TYPE_CHECKING:
    from tests.sim.cron.net import Stream
    from tests.sim.cron.world import World

Token = tuple[str, int, int]
"""Job, scheduled time, attempt."""
GRACE_S = 5.0
DRAIN_S = 60.0
LAUNCHES_MAX = 16
LAUNCHES_FEW = 1
"""Used in one seed of three, so that workers decline launches."""
NONE = types_pb2.LAUNCH_STATE_UNSPECIFIED
CANCELLED = types_pb2.LAUNCH_STATE_CANCELLED
JOURNAL_MAX = 300
"""Ample, because a leader redispatches a token for only a few seconds."""
FINAL = (
    types_pb2.LAUNCH_STATE_SUCCEEDED,
    types_pb2.LAUNCH_STATE_FAILED,
    types_pb2.LAUNCH_STATE_TIMED_OUT,
    types_pb2.LAUNCH_STATE_CANCELLED,
)


@dataclass(frozen=True, slots=True)
class Promises:
    """The launcher's guarantees. Each can be disabled to show that it is needed."""

    journals_before_start: bool = True
    stops_without_lease: bool = True
    kills_what_outlived: bool = True


@dataclass(slots=True)
class Entry:
    """The journal entry of a token."""

    report: session_pb2.LaunchReport | None = None


@dataclass(slots=True, eq=False)
class Run:
    """The ground truth about a process that was started."""

    token: Token
    worker: str
    started_at: float
    spec: types_pb2.CronJobSpec
    wish_s: float
    """How long it would run if not stopped."""
    state: int
    """Its final state if not stopped."""
    needs_lease: bool = True
    ended_at: float | None = None
    lease_lost_at: float | None = None
    """When its worker lost the lease, if it needs the lease and had not ended."""
    stopping: str = ""
    """Why it was told to stop."""


@dataclass(slots=True)
class _Order:
    """An accepted dispatch that is waiting to start or is running."""

    order: session_pb2.LaunchDispatch
    run: Run | None = None
    running: session_pb2.LaunchReport | None = None
    stop_state: int = 0
    """The state to report once it is stopped, or 0 for no report."""


class Worker:
    """A machine with its disk, its successive agents, and its runs."""

    def __init__(self, world: World, name: str, zone: str) -> None:
        self.world = world
        self.id = name
        self.zone = zone
        self.rng = random.Random(f"{world.seed} {name}")
        self.processes = 0
        self.process: Process | None = None
        self.journal: dict[Token, Entry] = {}
        self.unacked: dict[Token, session_pb2.LaunchReport] = {}
        """Journaled results that have no ack yet."""
        self.cluster_id = ""
        self.generation = 0
        self.slots = LAUNCHES_FEW if world.seed % 3 == 1 else LAUNCHES_MAX
        self.orphans: list[Run] = []
        """Runs that continue without an agent."""

    def start(self) -> None:
        """Start an agent, which kills the orphaned runs and then looks for the leader."""
        assert self.process is None
        now = self.world.time.now
        if self.world.promises.kills_what_outlived:
            for run in self.orphans:
                if run.ended_at is None:
                    run.ended_at = now
        self.orphans = []
        self.processes += 1
        self.process = Process(self)
        self.process.advance()

    def kill(self, *, is_machine: bool = False) -> None:
        """Kill the agent. With `is_machine`, also kill every run and do not notify the master."""
        process, self.process = self.process, None
        if process is None:
            return
        process.is_alive = False
        now = self.world.time.now
        for order in process.orders.values():
            run = order.run
            if run is None or run.ended_at is not None:
                continue
            if is_machine:
                run.ended_at = now
            else:
                self.orphans.append(run)
                self.world.time.at(max(now, run.started_at + run.wish_s), partial(_end, run))
            process.note_lease(run)
        if process.stream is not None:
            if is_machine:
                self.world.net.vanish(process.stream)
            else:
                self.world.net.hang_up(process.stream)


def _report_of(token: Token, state: types_pb2.LaunchState.ValueType = NONE, **fields: Any) -> session_pb2.LaunchReport:
    return session_pb2.LaunchReport(
        job_id=token[0], scheduled_at_unix_ms=token[1], attempt=token[2], state=state, **fields
    )


def _end(run: Run) -> None:
    if run.ended_at is None:
        run.ended_at = run.started_at + run.wish_s


@dataclass(eq=False)
class Process:
    """One agent process."""

    worker: Worker
    is_alive: bool = True
    is_paused: bool = False
    orders: dict[Token, _Order] = field(default_factory=dict)
    stream: Stream | None = None

    def __post_init__(self) -> None:
        worker, world = self.worker, self.worker.world
        self.world = world
        self.number = worker.processes
        self._rng = worker.rng
        self._deferred: list[Callable[[], object]] = []
        self.is_stopping = False
        self._refusals: set[Token] = set()
        """Tokens whose refusal is being written to the journal."""
        self.free_since: float | None = self.world.time.now
        """Since when it has had a free slot."""
        self._lease_seen = NO_LEASE
        node = types_pb2.Node(
            id=worker.id,
            zone=worker.zone,
            weight=1.0,
            incarnation=f"{worker.id}-{self.number}",
            grpc_address=f"{worker.id}:1",
            http_address=f"{worker.id}:2",
        )
        self.session = WorkerSession(
            node, world.config.name, self._rng, cluster_id=worker.cluster_id, generation=worker.generation
        )
        time = world.time
        self._alarm = Alarm(time.at_session, lambda: time.session_now, self.advance)
        self._lease_alarm = Alarm(time.at_session, lambda: time.session_now, self._look_at_lease)

    # Lifecycle

    def pause(self) -> None:
        """Pause the agent (SIGSTOP). Its runs continue."""
        self.is_paused = True

    def resume(self) -> None:
        """Resume the agent (SIGCONT) and handle the deferred events."""
        self.is_paused = False
        deferred, self._deferred = self._deferred, []
        for what in deferred:
            self._do(what)

    def _do(self, what: Callable[[], object]) -> None:
        if not self.is_alive:
            return
        if self.is_paused:
            self._deferred.append(what)
        else:
            what()

    def _later(self, delay_s: float, what: Callable[[], object]) -> None:
        self.world.time.after(delay_s, partial(self._do, what))

    # Session

    def advance(self) -> None:
        """Run the session's timers."""
        self._do(lambda: self._step(self.session.on_advance(self.world.time.session_now)))

    def on_event(self, event: interface.Event) -> None:
        """Pass an event to the session."""
        if self.is_alive and not self.is_paused:
            self._step(self.session.on_event(self.world.time.session_now, event))
        else:
            self._do(lambda: self._step(self.session.on_event(self.world.time.session_now, event)))

    def stream_opened(self, number: int) -> None:
        """Tell the session that a stream is open."""
        self._do(lambda: self.on_event(interface.StreamOpened(number, tuple(self._pending()))))

    def stop(self) -> None:
        """Shut down gracefully: decline what has not started, let the runs finish or stop them, then send Goodbye."""
        self.is_stopping = True
        self._do(partial(self._decline_pending, "the worker agent is shutting down"))
        self._later(0.01, partial(self._leave, self.world.time.now + DRAIN_S))

    def _leave(self, drain_ends_at: float) -> None:
        if not self.orders and not self._refusals:
            self.on_event(interface.StopRequested("asked to stop"))
            return
        if self.world.time.now >= drain_ends_at:
            for order in list(self.orders.values()):
                self.world.counts["stopped by a shutdown"] += 1
                self._stop_run(order, f"stopped by a shutdown of {self.worker.id}", types_pb2.LAUNCH_STATE_LOST)
        self._later(1.0, partial(self._leave, drain_ends_at))

    def _decline_pending(self, reason: str) -> None:
        for token, order in list(self.orders.items()):
            if order.run is None:
                self._forget(token)
                self._decline(token, reason)

    def has_lease(self) -> bool:
        """Return whether the session lease is valid."""
        return self.session.has_lease(self.world.time.session_now)

    def is_well(self) -> bool:
        """Return whether the session is open, the lease is valid, and every result has an ack."""
        if self.session.phase is not interface.Phase.OPEN or not self.has_lease():
            return False
        return not self.worker.unacked

    def _step(self, step: interface.SessionOutput) -> None:
        for action in step.actions:
            if not self.is_alive:
                return
            self._act(action)
        self._alarm.want(step.next_wake)
        if self.session.lease_until != self._lease_seen:
            self._lease_seen = self.session.lease_until
            self._lease_alarm.want(max(self._lease_seen, self.world.time.session_now))

    def _act(self, action: interface.Action) -> None:
        net = self.world.net
        match action:
            case interface.FindMasters():
                found = interface.MastersFound(tuple(sorted(self.world.masters)))
                self._later(0.001, lambda: self.on_event(found))
            case interface.Dial(stream, address):
                self.stream = None
                net.dial(self, stream, address)
            case interface.CloseStream():
                if self.stream is not None:
                    net.hang_up(self.stream)
                    self.stream = None
            case interface.Send(_, request):
                if self.stream is not None:
                    net.send_up(self.stream, request)
            case interface.SendHeartbeat(_, heartbeat):
                self._name_launches(heartbeat)
                if self.stream is not None:
                    net.send_up(self.stream, session_pb2.OpenRequest(heartbeat=heartbeat))
            case interface.CollectReports():
                ready = interface.ReportsReady(launches=tuple(self._pending()))
                self._later(0.0, lambda: self.on_event(ready))
            case interface.Apply(assignment, cluster_id):
                self.worker.generation, self.worker.cluster_id = assignment.generation, cluster_id
                applied = interface.AssignmentApplied(assignment.generation)
                self._later(0.0, lambda: self.on_event(applied))
            case interface.RunLaunch(order):
                self._launch(order)
            case interface.StopLaunch(stop):
                self._take_stop(stop)
            case interface.AbortRuns():
                self._end_runs()
            case interface.Ack(ack):
                self._take_ack(ack)
            case interface.End():
                self.worker.kill()
            case _:
                raise AssertionError(f"the simulated driver does not know {action}")

    @property
    def slots_free(self) -> int:
        """How many more dispatches it would accept."""
        return 0 if self.is_stopping else max(0, self.worker.slots - len(self.orders))

    @property
    def ends_in_silence(self) -> bool:
        """Whether a run that will have no result is being stopped."""
        runs = [(order.run, order.stop_state) for order in self.orders.values() if order.run is not None]
        return any(run.lease_lost_at is not None or (run.stopping and not state) for run, state in runs)

    def _name_launches(self, heartbeat: session_pb2.Heartbeat) -> None:
        heartbeat.launch_slots_free = self.slots_free
        heartbeat.metrics.is_stopping = self.is_stopping
        for job_id, scheduled_at_ms, attempt in {**self.orders, **self.worker.unacked}:
            heartbeat.launches.add(job_id=job_id, scheduled_at_unix_ms=scheduled_at_ms, attempt=attempt)

    # Lease

    def _look_at_lease(self) -> None:
        """Record for the oracle which runs have lost the lease, even while the agent is paused."""
        if not self.is_alive:
            return
        if self.has_lease():
            self._lease_alarm.want(self.session.lease_until)
            return
        for order in self.orders.values():
            if order.run is not None:
                self.note_lease(order.run)

    def _end_runs(self) -> None:
        """Stop the runs after the session reports that the lease has ended."""
        self._look_at_lease()
        if not self.world.promises.stops_without_lease:
            return
        self._decline_pending("the session lease ended")
        for order in list(self.orders.values()):
            if order.run is not None and order.run.lease_lost_at is not None:
                self._stop_run(order, "the session lease ended", 0)

    def note_lease(self, run: Run) -> None:
        """Record when an unfinished run lost, or will lose, its lease."""
        until = self.session.lease_until
        if run.needs_lease and run.lease_lost_at is None and run.ended_at is None:
            lost_at = self.world.time.now + until - self.world.time.session_now
            run.lease_lost_at = max(run.started_at, lost_at)

    # Launches

    def _launch(self, order: session_pb2.LaunchDispatch) -> None:
        launch = order.launch
        token = (launch.job_id, launch.scheduled_at_unix_ms, launch.attempt)
        known = self.orders.get(token)
        if known is not None:
            if known.running is not None:
                self._report(known.running)
            return
        entry = self.worker.journal.get(token)
        if entry is not None:
            self._report(entry.report or _report_of(token, types_pb2.LAUNCH_STATE_LOST, reason="begun before"))
            return
        if token in self._refusals:
            return
        if not self.slots_free:
            self._decline(token)
            return
        self.orders[token] = _Order(order)
        self._note_slots()
        self.world.worker_hook("order taken", self.worker)
        if self.is_alive:
            disk_s = self._rng.uniform(0.000_2, 0.005)
            self._later(disk_s, partial(self._journal, token, max(0.0, order.start_in_ms / 1_000 - disk_s)))

    def _decline(self, token: Token, reason: str = "no slot is free") -> None:
        """Decline a launch. The refusal is journaled before it is reported."""
        self.world.counts["declined"] += 1
        busy = session_pb2.LAUNCH_DECLINE_BUSY
        report = _report_of(token, finished_unix_ms=self.world.true_ms, reason=reason, decline=busy)
        self._refusals.add(token)
        self._later(self._rng.uniform(0.000_2, 0.005), partial(self._finish, token, report))

    def _note_slots(self) -> None:
        if not self.slots_free:
            self.free_since = None
        elif self.free_since is None:
            self.free_since = self.world.time.now

    def _journal(self, token: Token, wait_s: float) -> None:
        """Finish journaling the token, and start the process once it is due."""
        order = self.orders.get(token)
        if order is None or order.run is not None:
            return
        if self.world.promises.journals_before_start:
            self.worker.journal[token] = Entry()
        self.world.worker_hook("journaled", self.worker)
        if self.is_alive and wait_s:
            self._later(wait_s, partial(self._begin, token))
        elif self.is_alive:
            self._begin(token)

    def _begin(self, token: Token) -> None:
        """Start a process that is due, if the lease is valid."""
        order = self.orders.get(token)
        if order is None or order.run is not None:
            return
        if not self.has_lease():
            self._forget(token)
            self._decline(token, "the session lease expired before the start")
            return
        wish_s, state = self.world.fate(self._rng, order.order.spec)
        now = self.world.time.now
        timeout_s = order.order.spec.timeout_s
        needs_lease = timeout_s > order.order.launch.timeout_without_lease_s
        run = Run(token, self.worker.id, now, order.order.spec, wish_s, state, needs_lease)
        order.run = run
        self.world.oracle.started(run)
        order.running = _report_of(token, types_pb2.LAUNCH_STATE_RUNNING, started_unix_ms=self.world.true_ms)
        if not needs_lease:
            self.world.time.after(timeout_s + GRACE_S, partial(self._watchdog_kills, token, run))
        if wish_s <= timeout_s:
            self.world.time.after(wish_s, partial(self._process_ends, token, run))
        else:
            self._later(timeout_s, partial(self._time_out, token, run))
        self.world.worker_hook("started", self.worker)
        if self.is_alive:
            self._later(START_REPORT_DELAY_S, partial(self._tell_start, token))

    def _tell_start(self, token: Token) -> None:
        """Report the start, unless the run has already ended and its result covers it."""
        order = self.orders.get(token)
        if order is not None and order.running is not None:
            self._report(order.running)

    def _time_out(self, token: Token, run: Run) -> None:
        if run.ended_at is None and not run.stopping:
            order = self.orders[token]
            self._stop_run(order, f"stopped after its timeout of {run.spec.timeout_s:g} s", FINAL[2])

    def _process_ends(self, token: Token, run: Run) -> None:
        """End a process normally, whether or not an agent is there to see it."""
        if run.ended_at is None:
            self._note_lease_at_end(run)
            run.ended_at = self.world.time.now
            self._do(partial(self._see_end, token, run, run.state))

    def _watchdog_kills(self, token: Token, run: Run) -> None:
        """End a run that needs no lease after its timeout, even if its agent is paused or dead."""
        if run.ended_at is None:
            run.ended_at = self.world.time.now
            run.stopping = run.stopping or "killed by the watchdog"
            self._do(partial(self._see_end, token, run, types_pb2.LAUNCH_STATE_TIMED_OUT))

    def _note_lease_at_end(self, run: Run) -> None:
        if self.is_alive and not self.has_lease():
            self.note_lease(run)

    def _stop_run(self, order: _Order, reason: str, state: int) -> None:
        """Ask a run to stop, and kill it within its grace period. With `state` 0 it has no result."""
        launch = order.order.launch
        token = (launch.job_id, launch.scheduled_at_unix_ms, launch.attempt)
        run = order.run
        assert run is not None
        if run.stopping or run.ended_at is not None:
            if not state:
                order.stop_state = 0
                run.stopping = reason
            return
        run.stopping, order.stop_state = reason, state
        self._later(self._rng.uniform(0.01, GRACE_S), partial(self._stopped, token, run))

    def _stopped(self, token: Token, run: Run) -> None:
        if run.ended_at is None:
            self._note_lease_at_end(run)
            run.ended_at = self.world.time.now
            order = self.orders.get(token)
            self._see_end(token, run, 0 if order is None else order.stop_state)

    def _see_end(self, token: Token, run: Run, state: int) -> None:
        """Handle the exit of a process. Without a lease it has no result."""
        self.world.worker_hook("ended", self.worker)
        if not self.is_alive:
            return
        has_lost_lease = run.needs_lease and (run.lease_lost_at is not None or not self.has_lease())
        if (has_lost_lease and self.world.promises.stops_without_lease) or not state:
            if not self.has_lease():
                self.note_lease(run)
            self._forget(token)
            return
        report = _report_of(
            token,
            types_pb2.LaunchState.ValueType(state),
            started_unix_ms=self.orders[token].running.started_unix_ms,  # type: ignore[union-attr]
            finished_unix_ms=self.world.true_ms,
            reason=run.stopping,
            exit_status=0 if state == FINAL[0] else 1,
        )
        self._later(self._rng.uniform(0.000_2, 0.005), partial(self._finish, token, report))

    def _finish(self, token: Token, report: session_pb2.LaunchReport) -> None:
        """Finish journaling a result, then report it."""
        self._refusals.discard(token)
        self.worker.journal[token] = Entry(report)
        self.worker.unacked[token] = report
        self._forget(token)
        self.world.worker_hook("finished", self.worker)
        if self.is_alive:
            self._report(report)
            self.world.worker_hook("reported", self.worker)

    def _take_stop(self, stop: session_pb2.LaunchStop) -> None:
        """Stop a run or prevent it from starting. In both cases the result is journaled before it is sent."""
        token = (stop.token.job_id, stop.token.scheduled_at_unix_ms, stop.token.attempt)
        order, entry = self.orders.get(token), self.worker.journal.get(token)
        if stop.only_if_pending and order is not None and order.run is not None:
            return
        if order is None and entry is not None:
            self._report(entry.report or _report_of(token, types_pb2.LAUNCH_STATE_LOST, reason="begun before"))
            return
        if order is not None and order.run is not None:
            self._stop_run(order, stop.reason, CANCELLED)
            return
        if token in self._refusals:
            return
        self._forget(token)
        self._refusals.add(token)
        report = _report_of(token, CANCELLED, finished_unix_ms=self.world.true_ms, reason=stop.reason)
        self._later(self._rng.uniform(0.000_2, 0.005), partial(self._finish, token, report))

    def _forget(self, token: Token) -> None:
        self.orders.pop(token, None)
        self._note_slots()

    def _pending(self) -> list[session_pb2.LaunchReport]:
        running = [order.running for order in self.orders.values() if order.running is not None]
        return [*self.worker.unacked.values(), *running]

    def _report(self, report: session_pb2.LaunchReport) -> None:
        self.on_event(interface.ReportsReady(launches=(report,)))

    def _take_ack(self, ack: session_pb2.LaunchReportAck) -> None:
        token = (ack.job_id, ack.scheduled_at_unix_ms, ack.attempt)
        if ack.state == types_pb2.LAUNCH_STATE_RUNNING or self.worker.unacked.pop(token, None) is None:
            return
        if len(self.worker.journal) > JOURNAL_MAX:
            settled = [known for known in self.worker.journal if known not in self.worker.unacked]
            for old in settled[: JOURNAL_MAX // 2]:
                del self.worker.journal[old]
