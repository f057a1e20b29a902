"""Answer an attempt's requests. No I/O.

Unlike a write, a request is not counted, and the instance repeats it to a new owner. So each must be safe to repeat.
"""

from __future__ import annotations

from functools import partial

from coordinator.api.v1.dispatch_pb2 import AttemptReply, AttemptRequest, OutboxMessage, OwnerMessage
from coordinator.api.v1.state_pb2 import ReadRequest, ScanRequest
from coordinator.api.v1.task_pb2 import SignalTaskRequest
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    InvalidRequest,
    Overloaded,
    RefusalReason,
    Refused,
)
from coordinator.common.model.keys import SCHEDULE_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.fleet.tasks.waits import USER, check_signal_form, set_sender
from worker_agent.cluster.state import writes
from worker_agent.cluster.state.limits import HOW_TO_FREE, Refusals
from worker_agent.tasks.owner import browser_profiles
from worker_agent.tasks.owner.attempts.awaits import Awaits
from worker_agent.tasks.owner.attempts.children import Children
from worker_agent.tasks.owner.attempts.histories import Histories
from worker_agent.tasks.owner.attempts.permissions import Permissions, is_own_key
from worker_agent.tasks.owner.connections import Connections
from worker_agent.tasks.owner.outbox import Outbox
from worker_agent.tasks.owner.queueing.messages import Messages
from worker_agent.tasks.owner.requests import Job, Search
from worker_agent.tasks.owner.secrets import Secrets
from worker_agent.tasks.owner.store import journal
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.rows import OUTPUTS, STEPS
from worker_agent.tasks.owner.threads.reader import ThreadReader

BACKLOG_BYTES_MAX = 256 << 20
"""The size of an instance's unsent messages above which its attempts' requests are refused.

A ten-byte request can have a reply of megabytes.
"""


class Requests:
    """Answers the requests of one shard's attempts."""

    def __init__(
        self,
        refusals: Refusals,
        *,
        jobs: list[Job],
        outbox: Outbox,
        messages: Messages,
        threads: ThreadReader,
        histories: Histories,
        secrets: Secrets,
        connections: Connections,
        awaits: Awaits,
        children: Children,
        permissions: Permissions,
    ) -> None:
        self._refusals = refusals
        self._jobs = jobs
        self._outbox = outbox
        self._messages = messages
        self._threads = threads
        self._histories = histories
        self._secrets = secrets
        self._connections = connections
        self._awaits = awaits
        self._children = children
        self._permissions = permissions

    def receive(self, attempt: OwnerAttempt, request: AttemptRequest) -> None:
        """Answer a request now or later. A refusal is an answer too, and does not end the attempt."""
        number = request.number
        request.DiscardUnknownFields()  # They would be stored with an outbox message.
        try:
            _check_backlog(attempt)
            match request.WhichOneof("kind"):
                case "read":
                    _start_read(attempt, number, request.read)
                case "scan":
                    _start_scan(attempt, number, request.scan)
                case "search_threads":
                    attempt.tenant.later(self._jobs.append, Search(attempt, number, request.search_threads))
                case "child":
                    self._children.request(attempt, number, request.child)
                case "signal":
                    self._send_signal(attempt, number, request.signal)
                case "result_of":
                    self._awaits.start(attempt, number, request.result_of)
                case "is_withdrawn":
                    self._awaits.withdraw(attempt, number)
                case _:
                    attempt.reply(number, self._answer_now(attempt, request))
        except CoordinatorError as error:
            attempt.reply(number, AttemptReply(error=encode_error(error)))

    def _answer_now(self, attempt: OwnerAttempt, request: AttemptRequest) -> AttemptReply:
        tenant = attempt.tenant
        match request.WhichOneof("kind"):
            case "steps_after":
                return AttemptReply(entries=journal.read_log(tenant, attempt.row, STEPS, after=request.steps_after))
            case "outputs_after":
                return AttemptReply(entries=journal.read_log(tenant, attempt.row, OUTPUTS, after=request.outputs_after))
            case "take":
                return AttemptReply(tasks=self._messages.take(attempt, request.take))
            case "read_thread":
                self._histories.note_read(attempt, request)
                return AttemptReply(thread_page=self._threads.read(tenant, request.read_thread, Scope()))
            case "list_threads":
                threads = self._threads.list_threads(tenant, request.list_threads, Scope(), is_for_task=True)
                return AttemptReply(thread_list=threads)
            case "read_secret":
                return AttemptReply(secret=self._secrets.read(tenant, request.read_secret))
            case "read_connection":
                return AttemptReply(connection=self._connections.read(tenant, request.read_connection))
            case "write_connection":
                self._connections.write(tenant, request.write_connection)
                return AttemptReply()
            case "reads_browser_profile":
                return AttemptReply(browser_profile=browser_profiles.read(self._secrets, tenant))
            case "write_browser_profile":
                browser_profiles.write(self._secrets, tenant, request.write_browser_profile)
                return AttemptReply()
            case "checks_room":
                self._check_room(attempt)
                return AttemptReply()
            case _:
                raise InvalidRequest("unknown request; the instance may be newer than this worker")

    def _send_signal(self, attempt: OwnerAttempt, number: int, sent: SignalTaskRequest) -> None:
        check_signal_form(sent.signal)
        # An answer comes from a channel. A wait that admits the user admits every task, so this adds no power.
        set_sender(sent.signal, USER if sent.signal.answers else f"task/{attempt.task.id}")
        message = self._permissions.sign(
            attempt, OutboxMessage(signal=SignalTaskRequest(id=sent.id, signal=sent.signal))
        )
        self._outbox.post(attempt.tenant, message, on_reply=partial(attempt.reply, number))

    def _check_room(self, attempt: OwnerAttempt) -> None:
        user = attempt.tenant.user
        name = attempt.task.name
        if name in self._refusals.of(attempt.heard_at_s, user):
            raise Refused(
                RefusalReason.PRECONDITION,
                f"the state of user {user!r} is full, so task {name!r} stopped before its next "
                f"step or model call; {HOW_TO_FREE}, or raise the limit that `clusterctl state describe` shows",
            )


def _check_backlog(attempt: OwnerAttempt) -> None:
    if attempt.instance.unsent_bytes + attempt.held_reply_bytes > BACKLOG_BYTES_MAX:
        raise Overloaded(f"over {BACKLOG_BYTES_MAX} bytes wait for instance {attempt.instance.id}; read less at once")


def _start_read(attempt: OwnerAttempt, number: int, query: ReadRequest) -> None:
    query.user = attempt.tenant.user
    query.include_hidden = True  # For the files of a workspace.
    writes.check_read(query)
    if not all(map(is_own_key, query.keys)):
        raise Forbidden("a task may read only its user's state")
    attempt.tenant.later(_read_state, attempt, number, query)


def _start_scan(attempt: OwnerAttempt, number: int, query: ScanRequest) -> None:
    query.user = attempt.tenant.user
    query.include_hidden = query.prefix == SCHEDULE_PREFIX
    writes.check_scan(query)
    attempt.tenant.later(_read_state, attempt, number, query)


def _read_state(attempt: OwnerAttempt, number: int, query: ReadRequest | ScanRequest) -> None:
    """Answer a state read from the applied rows, which by now include every change that preceded the request."""
    message = OwnerMessage(attempt_id=attempt.id, reply=AttemptReply(number=number))
    try:
        _check_backlog(attempt)
        if isinstance(query, ReadRequest):
            message.reply.read.CopyFrom(attempt.tenant.read(partial(writes.read, query)))
        else:
            message.reply.scan.CopyFrom(attempt.tenant.read(partial(writes.scan, query)))
    except CoordinatorError as error:
        message.reply.error.CopyFrom(encode_error(error))
    if attempt.is_current:
        attempt.instance.send(message)
