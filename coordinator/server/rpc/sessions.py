"""The leader's side of worker session streams.

    worker  -- OpenRequest -->  SessionServicer  -- events -->  LeaderDriver
    worker  <-- OpenResponse --  SessionHub      <-- actions --  LeaderDriver

Only a master with running controllers accepts sessions; any other responds with a Redirect. Session numbers are never
reused, so a message for a closed stream cannot reach the worker's next one. Each session emits SessionOpened, then the
worker's messages, then exactly one SessionClosed.

Send queues are bounded to protect the leader's memory. A worker that stops reading is disconnected, and receives its
full assignment when it reconnects. Assignments are built at send time, so consecutive changes for a slow worker
coalesce into one message.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from grpc import aio

from coordinator.api.v1 import session_pb2, session_pb2_grpc
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.model.cluster_version import release_problem
from coordinator.common.model.errors import Forbidden, InvalidRequest, Overloaded
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.common.runtime.send_queue import SendQueue
from coordinator.common.tls import audit
from coordinator.common.tls.interceptor import caller_of, constraints_of_caller
from coordinator.core.control import interface
from coordinator.core.machine.state import State
from coordinator.server.rpc.session_constraints import check_hello, confine_report

PROTOCOL_VERSION = 1
OUTGOING_MAX = 4_096
"""Send queue limit per worker: 4 MiB at 1 KiB per message."""
HELLO_TIMEOUT_S = 5.0
BULK_MESSAGES = ("launch_dispatch", "launch_stop", "launch_report_ack")
"""All other messages overtake these, and keep their order among themselves."""

_log = logging.getLogger(__name__)

EventSink = Callable[[interface.Event], None]
AssignmentOf = Callable[[str], session_pb2.Assignment]


class SessionSender:
    """The send side of one worker's stream."""

    def __init__(self, number: int, node_id: str) -> None:
        self.number = number
        self.node_id = node_id
        self.overflowed = asyncio.Event()
        """Set when the send queue overflows. The servicer then aborts the stream."""
        self._outgoing: SendQueue[session_pb2.OpenResponse | None] = SendQueue()
        """None stands for the worker's assignment, built when it is sent. Invariant: at most one None."""
        self._has_ended = False
        self._wake = asyncio.Event()

    @property
    def has_ended(self) -> bool:
        """Whether the leader has ended the session. Queued messages may still be in transit."""
        return self._has_ended

    def put(self, message: session_pb2.OpenResponse) -> None:
        """Queue a message, or end the session if the queue is full."""
        if self._has_ended:
            return
        if len(self._outgoing) >= OUTGOING_MAX:
            _log.warning("disconnecting worker %s: send queue is full (%d messages)", self.node_id, OUTGOING_MAX)
            self.end(None)
            self.overflowed.set()
            return
        self._outgoing.put(message, is_bulk=message.WhichOneof("message") in BULK_MESSAGES)
        self._wake.set()

    def put_assignment(self) -> None:
        """Queue the worker's assignment unless one is already queued."""
        if not self._has_ended and None not in self._outgoing.control:
            self._outgoing.put(None, is_bulk=False)
            self._wake.set()

    def end(self, last: session_pb2.OpenResponse | None, *, drop_queued: bool = True) -> None:
        """End the stream after sending `last`."""
        if self._has_ended:
            return
        self._has_ended = True
        if drop_queued:
            self._outgoing.clear()
        if last is not None:
            self._outgoing.put(last, is_bulk=True)
        self._wake.set()

    async def pump(
        self, write: Callable[[session_pb2.OpenResponse], Awaitable[None]], build: AssignmentOf, budget: LoopBudget
    ) -> None:
        """Send queued messages until the session ends."""
        while True:
            self._wake.clear()
            while self._outgoing:
                if None in self._outgoing.control:
                    await budget.wait()  # One log entry can change the assignment of every worker.
                    if not self._outgoing:
                        break
                message = self._outgoing.pop()
                if message is None:
                    message = session_pb2.OpenResponse(assignment=build(self.node_id))
                await write(message)
            if self._has_ended:
                return
            await self._wake.wait()


class SessionHub:
    """This master's open sessions. It accepts workers only while a LeaderDriver is attached."""

    def __init__(self) -> None:
        self._sessions: dict[int, SessionSender] = {}
        self._numbers_by_node: dict[str, list[int]] = {}
        """Session numbers by worker, oldest first. Two processes may claim one id until the controllers reject one."""
        self._last_number = 0
        self._sink: EventSink | None = None
        self._build: AssignmentOf | None = None

    @property
    def is_attached(self) -> bool:
        """Whether sessions are being accepted."""
        return self._sink is not None

    @property
    def count(self) -> int:
        """The number of open sessions."""
        return len(self._sessions)

    def node_id(self, number: int) -> str:
        """Return the worker of a session, or "" if it has ended."""
        session = self._sessions.get(number)
        return "" if session is None else session.node_id

    def attach(self, sink: EventSink, build: AssignmentOf) -> None:
        """Start accepting sessions. Events go to `sink`, and assignments come from `build`."""
        self._sink = sink
        self._build = build

    def detach(self, redirect: session_pb2.Redirect) -> None:
        """Stop accepting sessions and end all open ones with `redirect`, without emitting SessionClosed."""
        self._sink = None
        self._build = None
        for session in self._sessions.values():
            session.end(session_pb2.OpenResponse(redirect=redirect))
        self._sessions.clear()
        self._numbers_by_node.clear()

    def begin(self, hello: session_pb2.Hello) -> SessionSender | None:
        """Open a session for a validated Hello. Returns None if the hub is detached."""
        if self._sink is None:
            return None
        self._last_number += 1
        session = SessionSender(self._last_number, hello.node.id)
        self._sessions[session.number] = session
        self._numbers_by_node.setdefault(session.node_id, []).append(session.number)
        self._sink(interface.SessionOpened(session.number, hello))
        return session

    def report(self, session: SessionSender, event: interface.Event) -> None:
        """Deliver a session's event, unless the session was closed or detached."""
        if self._sink is not None and session.number in self._sessions:
            self._sink(event)

    def finish(self, session: SessionSender) -> None:
        """Remove a session whose stream has ended, and emit SessionClosed."""
        if self._sessions.pop(session.number, None) is None:
            return
        numbers = self._numbers_by_node[session.node_id]
        numbers.remove(session.number)
        if not numbers:
            del self._numbers_by_node[session.node_id]
        if self._sink is not None:
            self._sink(interface.SessionClosed(session.number, session.node_id))

    def assignment(self, node_id: str) -> session_pb2.Assignment:
        """Build the worker's current assignment. Cancels the caller if the hub is detached."""
        if self._build is None:
            raise asyncio.CancelledError  # The hub was detached while the message was queued.
        return self._build(node_id)

    # Controller actions. All are no-ops for a session that has ended.

    def send(self, number: int, message: session_pb2.OpenResponse) -> None:
        """Queue a message on a session."""
        session = self._sessions.get(number)
        if session is not None:
            session.put(message)

    def send_assignment(self, number: int) -> None:
        """Queue an assignment on a session."""
        session = self._sessions.get(number)
        if session is not None:
            session.put_assignment()

    def send_to_node(self, node_id: str, message: session_pb2.OpenResponse) -> None:
        """Queue a message on the worker's newest session that has not ended."""
        for number in reversed(self._numbers_by_node.get(node_id, ())):
            if not self._sessions[number].has_ended:
                self._sessions[number].put(message)
                return

    def close(self, number: int, reason: str, final: bool) -> None:
        """End a session with a Farewell after flushing its queue."""
        session = self._sessions.get(number)
        if session is not None:
            farewell = session_pb2.Farewell(reason=reason, final=final)
            session.end(session_pb2.OpenResponse(farewell=farewell), drop_queued=False)


class SessionServicer(session_pb2_grpc.SessionServiceServicer):
    """Serves `SessionService`."""

    def __init__(
        self,
        hub: SessionHub,
        cluster_name: str,
        redirect_unless_leading: Callable[[], Awaitable[session_pb2.Redirect | None]],
        budget: LoopBudget,
        state: Callable[[], State],
    ) -> None:
        self._hub = hub
        self._state = state
        self._budget = budget
        self._cluster_name = cluster_name
        self._redirect_unless_leading = redirect_unless_leading

    async def Open(  # type: ignore[override]  # The generated stubs do not model context.write().
        self,
        request_iterator: AsyncIterator[session_pb2.OpenRequest],
        context: aio.ServicerContext[session_pb2.OpenRequest, session_pb2.OpenResponse],
    ) -> None:
        redirect = await self._redirect_unless_leading()
        if redirect is not None:
            await context.write(session_pb2.OpenResponse(redirect=redirect))
            return
        hello = await _read_hello(request_iterator)
        caller = caller_of(context)
        if caller is not None and caller.id != hello.node.id:
            _log.warning("session of worker %r refused: its certificate belongs to %s", hello.node.id, caller.uri)
            raise Forbidden(f"{caller.uri} may not open a session as worker {hello.node.id!r}, only as {caller.id!r}")
        hello.node.labels.update(hello.machine_labels)
        constraints = constraints_of_caller(context)
        problem = self._check_hello(hello) or self._check_constraints(hello, constraints, context.peer())
        if problem:
            _log.warning("session of worker %r refused: %s", hello.node.id, problem)
            farewell = session_pb2.Farewell(reason=problem, final=True)
            await context.write(session_pb2.OpenResponse(farewell=farewell))
            return
        session = self._hub.begin(hello)
        if session is None:
            lost = session_pb2.Redirect(reason="this master lost leadership")
            await context.write(session_pb2.OpenResponse(redirect=lost))
            return
        await self._run(session, request_iterator, context, constraints)

    def _check_constraints(self, hello: session_pb2.Hello, constraints: WorkerConstraints | None, address: str) -> str:
        """Return why a Hello violates the worker's constraints, or an empty string. A violation is audited."""
        try:
            if constraints is not None:
                check_hello(hello, constraints, self._state())
        except Forbidden as error:
            role = "worker" if constraints and constraints.holds_shards else "instance"
            audit.refused(f"{role}/{hello.node.id}", "SessionService/Open", str(error), address)
            return str(error)
        return ""

    def _check_hello(self, hello: session_pb2.Hello) -> str:
        """Return the reason to reject a Hello permanently, or an empty string if it is valid."""
        if hello.protocol_version != PROTOCOL_VERSION:
            return (
                f"the worker uses session protocol {hello.protocol_version}, but this master uses "
                f"{PROTOCOL_VERSION}; run the same version on both"
            )
        if hello.cluster_name != self._cluster_name:
            return (
                f"the worker belongs to cluster {hello.cluster_name!r}, this is cluster {self._cluster_name!r}; "
                "check `name` and the masters in the worker's cluster.toml"
            )
        if not hello.node.id:
            return "the worker has no id; start it with --id"
        if not hello.node.incarnation:
            return f"worker {hello.node.id} sent no incarnation"
        return release_problem(f"worker {hello.node.id}", hello.node.version)

    async def _run(
        self,
        session: SessionSender,
        request_iterator: AsyncIterator[session_pb2.OpenRequest],
        context: aio.ServicerContext[session_pb2.OpenRequest, session_pb2.OpenResponse],
        constraints: WorkerConstraints | None,
    ) -> None:
        """Relay messages in both directions until either side ends the stream."""
        writer = asyncio.create_task(session.pump(context.write, self._hub.assignment, self._budget))
        reader = asyncio.create_task(self._read(session, request_iterator, constraints))
        overflowed = asyncio.create_task(session.overflowed.wait())
        tasks: tuple[asyncio.Task[Any], ...] = (writer, reader, overflowed)
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                if not task.cancelled() and (error := task.exception()) is not None:
                    raise error
        finally:
            self._hub.finish(session)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        if session.overflowed.is_set():
            raise Overloaded(
                f"send queue overflowed because worker {session.node_id} did not read its session; reconnect"
            )

    async def _read(
        self,
        session: SessionSender,
        request_iterator: AsyncIterator[session_pb2.OpenRequest],
        constraints: WorkerConstraints | None,
    ) -> None:
        async for request in request_iterator:
            if constraints is None or confine_report(request, constraints):
                self._deliver(session, request)
            await self._budget.wait()

    def _deliver(self, session: SessionSender, request: session_pb2.OpenRequest) -> None:
        if request.HasField("launch_reports"):
            for report in request.launch_reports.reports:
                self._hub.report(session, interface.LaunchReported(session.number, session.node_id, report))
            session.put(session_pb2.OpenResponse(launch_reports_read=True))
            return
        event = _to_event(session, request)
        if event is not None:
            self._hub.report(session, event)


async def _read_hello(request_iterator: AsyncIterator[session_pb2.OpenRequest]) -> session_pb2.Hello:
    """Read the worker's Hello. Raises InvalidRequest on a timeout or any other message."""
    try:
        async with asyncio.timeout(HELLO_TIMEOUT_S):
            request = await anext(request_iterator, None)
    except TimeoutError:
        raise InvalidRequest(f"timed out after {HELLO_TIMEOUT_S:g} s waiting for the session's Hello") from None
    kind = None if request is None else request.WhichOneof("message")
    if request is None or kind != "hello":
        raise InvalidRequest(f"a session must begin with a Hello, got {kind or 'nothing'}")
    return request.hello


def _to_event(session: SessionSender, request: session_pb2.OpenRequest) -> interface.Event | None:
    """Convert a message to a controller event. Returns None for a message type from a newer release."""
    number, node_id = session.number, session.node_id
    match request.WhichOneof("message"):
        case "heartbeat":
            return interface.HeartbeatReceived(number, node_id, request.heartbeat)
        case "replica_reports":
            return interface.ReplicasReported(number, node_id, tuple(request.replica_reports.reports))
        case "shard_stats":
            return interface.StatsReported(
                number, node_id, tuple(request.shard_stats.shards), tuple(request.shard_stats.copies)
            )
        case "launch_report":
            return interface.LaunchReported(number, node_id, request.launch_report)
        case "goodbye":
            return interface.GoodbyeReceived(number, node_id, request.goodbye.reason)
        case "hello":
            raise InvalidRequest(f"worker {node_id} sent a second Hello in one session")
        case _:
            return None
