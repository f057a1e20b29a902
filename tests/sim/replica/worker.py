"""A simulated worker. It hosts real replica machines, has its own stores and clock, and serves clients.

Like the real host, it performs actions in order, runs one store operation per shard at a time, and evaluates writes
against both applied and in-flight records. A pause defers all events, and may stop the clock. A crash keeps the durable
part of the stores.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec import structs

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.errors import CoordinatorError, NotPrimary, OutcomeUnknown
from tests.sim.replica.net import Stream
from tests.sim.replica.store import ModelBacked, SimStore, payload_of
from tests.support.drivers.replica import perform
from worker_agent.cluster.replication.idle import IdleShards
from worker_agent.cluster.replication.interface import (
    Assigned,
    Barrier,
    PeerConnected,
    PeerLost,
    PeerMessage,
    PrepareEpoch,
    ReplicaAction,
    ReplicaEvent,
    ReplicaRole,
    ReplicaStep,
    ReportReplica,
    SendToPeer,
    Settle,
    ShardView,
    Submit,
)
from worker_agent.cluster.replication.replica import Replica
from worker_agent.cluster.storage.interface import Digest, LogRecord
from worker_agent.cluster.storage.operations import (
    AppendRecords,
    ApplyLog,
    ReadChunk,
    ReadLog,
    SeeEpoch,
    StoreDone,
    StoreFailed,
    StoreOperation,
)

if TYPE_CHECKING:
    from tests.sim.replica.world import World

SESSION_S = 3.0
HEARTBEAT_S = 0.4


@dataclass(frozen=True, slots=True)
class Request:
    """A client's request. `expected` is set for a compare-and-set."""

    shard_id: int
    register: str
    is_write: bool = False
    value: str | None = None
    request_id: str = ""
    expected: str | None = None
    is_conditional: bool = False


@dataclass(frozen=True, slots=True)
class Reply:
    """A worker's response: a value, a sequence, or an error."""

    value: str | None = None
    sequence: int = 0
    is_conflict: bool = False
    error: CoordinatorError | None = None


Answer = Callable[[Reply], None]


class Hosted:
    """One shard in one worker process."""

    def __init__(self, worker: Worker, view: ShardView, store: SimStore | ModelBacked) -> None:
        self.worker = worker
        self.shard_id = view.shard_id
        self.store = store
        self.life = worker.life
        self.is_dropped = False
        world = worker.world
        self.machine = Replica(
            worker.name, view.shard_id, world.plan.times, worker.has_session, worker.clock(), world.protections
        )
        self.view = view
        self.report: ReportReplica | None = None
        self.queue: deque[StoreOperation] = deque()
        self._digest: Digest | None = None
        self._is_busy = False
        self._has_failed = False
        self._wake_s = float("inf")
        self._tokens: dict[int, Callable[[Settle], None]] = {}
        self._next_token = 0
        self._overlay: dict[str, tuple[int, str | None]] = {}
        self._waiting: dict[str, list[Answer]] = {}
        self.feed(Assigned(view, store.position()))
        for stream in worker.outgoing.values():
            self.feed(PeerConnected(stream.other))

    @property
    def is_alive(self) -> bool:
        """False once its process has ended or the shard was unassigned."""
        return self.worker.life == self.life and self.worker.is_up and not self.is_dropped

    def feed(self, event: ReplicaEvent) -> None:
        """Pass an event to the replica machine."""
        self._take(self.machine.on_event(self.worker.clock(), event))

    def _advance(self, wake_s: float) -> None:
        if self.is_alive and self._wake_s == wake_s:
            self._wake_s = float("inf")
            self.advance()

    def advance(self) -> None:
        """Let the machine do whatever is due."""
        self._take(self.machine.on_advance(self.worker.clock()))

    def _perform(self, actions: Sequence[ReplicaAction]) -> None:
        world = self.worker.world
        for action in actions:
            match action:
                case SendToPeer():
                    self.worker.send(action)
                case Settle():
                    self._tokens.pop(action.token)(action)
                case ReportReplica():
                    self.report = action
                    world.note(f"{self.worker.name} reports of {self.shard_id}: {action}")
                    world.checks.reported(self, action)
                    self.worker.report(self)
                case _:
                    self.queue.append(action)
        self._work()

    def _take(self, step: ReplicaStep) -> None:
        world = self.worker.world
        world.checks.stepped(self)
        self._perform(step.actions)
        if self.worker.idle.update(self.worker.clock(), self.shard_id, self.machine):
            self._wake_s = float("inf")
        elif step.next_wake is not None:
            wake_s = self.worker.world_time(step.next_wake)
            if wake_s < self._wake_s or self._wake_s < world.now_s:
                self._wake_s = wake_s
                world.at(wake_s, lambda: self.worker.enqueue(lambda worker: self._advance(wake_s)))

    # The store's thread

    def _work(self) -> None:
        if self.queue and not self._is_busy and not self._has_failed:
            self._is_busy = True
            delay_s = self.worker.disk_delay_s(self.queue[0])
            self.worker.world.after(delay_s, self._end_operation)

    def _end_operation(self) -> None:
        if not self.is_alive:
            return
        self._is_busy = False
        operation = self.queue.popleft()
        end: StoreDone | StoreFailed
        try:
            end = perform(self.store, operation)
            if isinstance(operation, ApplyLog) and not operation.needs_digest and self.worker._rng.random() < 0.7:
                end = structs.replace(end, digest=self._digest or end.digest)  # The write buffer has applied it.
            self._digest = end.digest or (self._digest if isinstance(operation, AppendRecords) else None)
        except (CoordinatorError, KeyError) as error:
            self._has_failed = True
            end = StoreFailed(operation, error, self.store.position())
        self.worker.enqueue(lambda worker: self._ended(end))
        self._work()

    def _ended(self, end: StoreDone | StoreFailed) -> None:
        if self.is_alive:
            if isinstance(end, StoreFailed):
                self._has_failed = False
                self.queue.clear()
            self.feed(end)

    def crash(self, rng: random.Random) -> None:
        """Crash the store, possibly just after the operation in progress completes."""
        if self.queue and self._is_busy and rng.random() < 0.5:
            try:
                perform(self.store, self.queue[0])
            except CoordinatorError, KeyError:
                pass
        self.store.crash(rng)

    # Clients

    def _barrier(self, settled: Callable[[Settle], None]) -> None:
        self._next_token += 1
        self._tokens[self._next_token] = settled
        worker, barrier = self.worker, Barrier(self._next_token)
        if not worker.idle.add_to_confirm(self.shard_id):
            self.feed(barrier)
            return
        worker.world.checks.counts["idle barriers"] += 1
        self.machine.take(worker.clock(), barrier)
        self._perform(self.machine.take_actions())
        worker.world.after(0.000_1, lambda: worker.enqueue(lambda _: worker.idle.confirm(worker.clock())))

    def _sure(self, then: Callable[[], None], answer: Answer) -> None:
        """Call `then` once the applied state is known to be current, as the State API does."""

        def settled(end: Settle) -> None:
            if end.error is not None:
                answer(Reply(error=end.error))
            else:
                then()

        if self.machine.may_read_alone(self.worker.clock()):
            then()
        else:
            self._barrier(settled)

    def handle(self, request: Request, answer: Answer) -> None:
        """Handle a client's request."""
        if not self.machine.is_serving:
            answer(Reply(error=NotPrimary("not primary", self.machine.primary_id)))
        elif not request.is_write:
            self._sure(lambda: answer(Reply(self.store.get(request.register))), answer)
        else:
            self._write(request, answer)

    def _is_below_min_in_sync(self) -> bool:
        return len((self.machine.view or self.view).in_sync) < self.worker.world.plan.min_in_sync

    def _write(self, request: Request, answer: Answer) -> None:
        if self._is_below_min_in_sync():
            answer(Reply(error=OutcomeUnknown("too few in-sync replicas")))
            return
        known = self.store.request(request.register, request.request_id)
        if known is not None:
            answer(Reply(sequence=known))
            return
        if request.request_id in self._waiting:
            self._waiting[request.request_id].append(answer)
            return
        on_its_way = self._overlay.get(request.register)
        current = on_its_way[1] if on_its_way is not None else self.store.get(request.register)
        if request.is_conditional and current != request.expected:
            if on_its_way is not None:
                answer(Reply(error=NotPrimary("the value is being changed", self.worker.name)))
            else:
                self._sure(lambda: answer(self._conflict(request)), answer)
            return
        self._waiting[request.request_id] = [answer]
        self._next_token += 1
        token = self._next_token
        self._overlay[request.register] = (token, request.value)

        def settled(end: Settle) -> None:
            if self._overlay.get(request.register, (0, ""))[0] == token:
                del self._overlay[request.register]
            reply = Reply(sequence=end.sequence, error=end.error)
            if end.error is None and self._is_below_min_in_sync():
                reply = Reply(error=OutcomeUnknown("too few in-sync replicas"))
            elif end.error is None:
                self.worker.world.checks.acknowledged(self.shard_id, end.sequence, request.request_id)
            for waiting in self._waiting.pop(request.request_id):
                waiting(reply)

        self._tokens[token] = settled
        payload = payload_of(request.register, request.value, request.request_id)
        self.feed(Submit(token, payload, WallMs(int(self.worker.world.now_s * 1_000))))

    def _conflict(self, request: Request) -> Reply:
        found = self.store.get(request.register)
        if found == request.expected:
            return Reply(error=NotPrimary("it changed meanwhile", self.worker.name))
        return Reply(found, is_conflict=True)


class Worker:
    """One worker and its successive processes."""

    def __init__(self, world: World, name: str, rng: random.Random) -> None:
        self.world = world
        self.name = name
        self._rng = rng
        self.rate = 1.0 + rng.uniform(-world.plan.drift, world.plan.drift)
        self._offset_s = rng.uniform(10, 1_000)
        self._stopped_at_s: float | None = None
        """The true time at which the clock stopped, while it stands still."""
        self.life = 0
        self.is_up = False
        self.is_paused = False
        self._backlog: deque[Callable[[Worker], None]] = deque()
        self.stores: dict[int, SimStore | ModelBacked] = {}
        self.hosted: dict[int, Hosted] = {}
        self.outgoing: dict[str, Stream] = {}
        self.generation = 0
        self._lease_until = float("-inf")
        self.sync_s_max = 0.001
        self._is_beating = False

    # Time

    def clock(self) -> Monotonic:
        """Return the worker's monotonic time."""
        true_s = self.world.now_s if self._stopped_at_s is None else self._stopped_at_s
        return Monotonic(self._offset_s + self.rate * true_s)

    def _start_clock(self) -> None:
        """Let a stopped clock continue from the time that it shows."""
        if self._stopped_at_s is not None:
            lost_s = self.world.now_s - self._stopped_at_s
            self._offset_s -= self.rate * lost_s
            self._stopped_at_s = None
            self.world.checks.clock_resumed(lost_s)

    def world_time(self, moment: Monotonic) -> float:
        """Convert a time on the worker's clock to true time."""
        return (moment - self._offset_s) / self.rate

    def has_session(self, now: Monotonic) -> bool:
        """Return whether the session lease is valid."""
        return now < self._lease_until

    def disk_delay_s(self, operation: StoreOperation) -> float:
        """Return a random duration for a store operation."""
        if isinstance(operation, ApplyLog | ReadLog | ReadChunk):
            return 0.000_1 + 0.1 * self.sync_s_max * self._rng.random() ** 2
        return 0.000_2 + self.sync_s_max * self._rng.random() ** 2

    def enqueue(self, action: Callable[[Worker], None]) -> None:
        """Run `action` now, or after a pause ends. Drop it if the worker is down."""
        if not self.is_up:
            return
        if self.is_paused:
            self._backlog.append(action)
        else:
            action(self)

    # Lifecycle

    def start(self) -> None:
        """Start a new process."""
        self._start_clock()
        self.life += 1
        self.is_up, self.is_paused = True, False
        self._backlog.clear()
        self.hosted, self.outgoing, self.generation = {}, {}, 0
        self.idle = IdleShards(
            self.world.plan.times,
            lambda shard_id: self.hosted[shard_id].machine if shard_id in self.hosted else None,
            lambda shard_id: self.hosted[shard_id].advance(),
            lambda *message: self.send(SendToPeer(*message)),
        )
        self._lease_until = float("-inf")
        for other in self.world.workers:
            if other != self.name:
                self.world.net.dial(self.name, other)
        self._beat_on(self.life)
        self._renew_leases(self.life)

    def _renew_leases(self, life: int) -> None:
        if self.life == life:
            self.idle.renew(self.clock())
            self.world.after(self.world.plan.times.tick_s, lambda: self.enqueue(lambda _: self._renew_leases(life)))

    def crash(self, *, is_silent: bool) -> None:
        """End the process."""
        if not self.is_up:
            return
        self.is_up = False
        for hosted in self.hosted.values():
            hosted.crash(self._rng)
        for shard_id, store in self.stores.items():
            if shard_id not in self.hosted:
                store.crash(self._rng)
        self.hosted = {}
        self.world.net.drop_of(self.name, is_silent=is_silent)

    def pause(self) -> None:
        """Freeze the process."""
        self.is_paused = True

    def pause_machine(self) -> None:
        """Freeze the process and its clock, as a hypervisor does."""
        self.pause()
        if self._stopped_at_s is None:
            self._stopped_at_s = self.world.now_s

    def resume(self) -> None:
        """Resume the process and run the deferred events."""
        if not self.is_paused:
            return
        self.is_paused = False
        self._start_clock()
        while self._backlog and self.is_up and not self.is_paused:
            self._backlog.popleft()(self)

    # Streams

    def connected(self, stream: Stream) -> None:
        """Handle a new outgoing stream."""
        if stream.is_open:
            self.outgoing[stream.other] = stream
            self.idle.on_connected(stream.other)
            for hosted in list(self.hosted.values()):
                hosted.feed(PeerConnected(stream.other))

    def disconnected(self, stream: Stream) -> None:
        """Handle the end of an outgoing stream."""
        if self.outgoing.get(stream.other) is stream:
            del self.outgoing[stream.other]
            for hosted in list(self.hosted.values()):
                hosted.feed(PeerLost(stream.other))

    def send(self, action: SendToPeer) -> None:
        """Send a replica machine's message, if its stream is open."""
        key = (action.node_id, self.name) if action.is_response else (self.name, action.node_id)
        stream = self.world.net.streams.get(key)
        if stream is not None and stream.is_open and (action.is_response or self.outgoing.get(key[1]) is stream):
            stream.send(self.name, action.message)

    def take(self, stream: Stream, sender: str, message: replication_pb2.ShardMessage, is_response: bool) -> None:
        """Handle an incoming message."""
        if not stream.is_open or (is_response and self.outgoing.get(sender) is not stream):
            return
        hosted = self.hosted.get(message.shard_id)
        if hosted is not None:
            hosted.feed(PeerMessage(sender, message, is_response))
        elif not message.shard_id:
            self.world.checks.counts["leases renewed"] += len(message.leases_renewed.shard_ids)
            self.idle.on_message(self.clock(), sender, message, is_response)
            for each in self.hosted.values():
                self.world.checks.stepped(each)
        elif not is_response:
            refusal = replication_pb2.ShardMessage(shard_id=message.shard_id, epoch=message.epoch)
            refusal.refuse.reason = "not held here"
            stream.send(self.name, refusal)

    # The master

    def _beat_on(self, life: int) -> None:
        if self.life == life and self.is_up:
            self.enqueue(lambda worker: worker.beat())
            self.world.after(HEARTBEAT_S, lambda: self._beat_on(life))

    def report(self, hosted: Hosted) -> None:
        """Schedule an early heartbeat to carry a new report."""
        if not self._is_beating:
            self._is_beating = True
            self.world.after(0.001, lambda: self.enqueue(lambda worker: worker.beat()))

    def beat(self) -> None:
        """Send a heartbeat with all reports."""
        self._is_beating = False
        reports = {shard_id: hosted.report for shard_id, hosted in self.hosted.items() if hosted.report is not None}
        self.world.master.hear(self.name, self.life, self.generation, reports, self.clock())

    def granted(self, life: int, sent_at: Monotonic) -> None:
        """Extend the session lease after the master responds to a heartbeat."""
        if life == self.life:
            self._lease_until = max(self._lease_until, sent_at + SESSION_S)

    def heard(self, life: int, generation: int, views: list[ShardView]) -> None:
        """Handle an assignment. It takes effect once it is on disk, and its new epochs are persisted in parallel."""
        if life != self.life or generation <= self.generation:
            return
        for view in views:
            hosted = self.hosted.get(view.shard_id)
            epoch = view.epoch + bool(view.handoff_to)
            if hosted is not None and epoch > hosted.view.epoch:
                hosted.feed(PrepareEpoch(epoch))
        delay_s = self.disk_delay_s(SeeEpoch(0))
        self.world.after(delay_s, lambda: self.enqueue(lambda worker: worker.assigned(life, generation, views)))

    def assigned(self, life: int, generation: int, views: list[ShardView]) -> None:
        """Apply an assignment, which lists every shard that the worker must hold."""
        if life != self.life or generation <= self.generation:
            return
        self.generation = generation
        named = {view.shard_id for view in views}
        for shard_id in [shard_id for shard_id in self.hosted if shard_id not in named]:
            self.hosted.pop(shard_id).is_dropped = True
            if self._rng.random() < 0.5:
                del self.stores[shard_id]
        for view in views:
            hosted = self.hosted.get(view.shard_id)
            if hosted is not None and hosted.report is not None and hosted.report.progress.name == "LOST":
                if view.role is ReplicaRole.JOINING:
                    hosted.is_dropped = True
                    self.stores.pop(view.shard_id, None)
                    hosted = None
            if hosted is None:
                self.hosted[view.shard_id] = Hosted(self, view, self._store(view))
            else:
                hosted.view = view
                hosted.feed(Assigned(view))

    def _store(self, view: ShardView) -> SimStore | ModelBacked:
        store = self.stores.get(view.shard_id)
        if store is None:
            is_complete = view.role is not ReplicaRole.JOINING
            kind = ModelBacked if self.world.plan.has_model_stores else SimStore
            store = kind(is_complete=is_complete, log_records_kept=self.world.plan.log_kept)
            shard_id = view.shard_id

            def on_apply(record: LogRecord) -> None:
                self.world.checks.applied(self, shard_id, record)

            store.on_apply = on_apply
            store.is_full = any(other.is_full for other in self.stores.values())
            self.stores[view.shard_id] = store
        return store
