"""Step one shard's replica machines by hand, with in-memory stores, for unit tests that inspect every step.

`work` performs store operations and `deliver` delivers messages. `settle` does both until nothing is left. `pass_time`
advances all clocks and wakes each machine at the time it requested.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.clock import LEASE_MARGIN
from tests.sim.replica.store import SimStore, payload_of
from tests.support.fakes.store import ModelStore
from worker_agent.cluster.replication.core import Protections
from worker_agent.cluster.replication.interface import (
    Assigned,
    PeerConnected,
    PeerLost,
    PeerMessage,
    ReplicaAction,
    ReplicaEvent,
    ReplicaRole,
    ReplicaSettings,
    ReportReplica,
    SendToPeer,
    Settle,
    ShardView,
    Submit,
)
from worker_agent.cluster.replication.replica import Replica
from worker_agent.cluster.storage.interface import Digest
from worker_agent.cluster.storage.operations import (
    AppendRecords,
    ApplyLog,
    BeginCopy,
    FinishCopy,
    MergeChunk,
    ReadChunk,
    ReadLog,
    SeeEpoch,
    StoreDone,
    StoreFailed,
    StoreOperation,
    TruncateLog,
    TryWrite,
)

SHARD = 7
TIMES = ReplicaSettings()
PROMISE_S = TIMES.replica_lease_s * LEASE_MARGIN
"""How long a replica that granted a lease waits before treating it as expired."""


def perform(store: SimStore | ModelStore, operation: StoreOperation) -> StoreDone:
    """Perform one store operation."""
    digest: Digest | None = None
    match operation:
        case SeeEpoch(epoch):
            store.see_epoch(epoch)
        case AppendRecords(records):
            store.append(records)
        case TruncateLog(last):
            store.truncate(last)
        case ApplyLog(up_to, keeps_tombstones):
            digest = store.apply(up_to, keeps_tombstones=keeps_tombstones)
        case ReadLog(_, first):
            records = tuple(store.read_log(first, records_max=16, bytes_max=1 << 20))
            return StoreDone(operation, store.position(), records=records)
        case ReadChunk(_, cursor):
            return StoreDone(operation, store.position(), chunk=store.read_chunk(cursor, bytes_max=1 << 20))
        case BeginCopy(start, start_epoch):
            store.begin_copy(start, start_epoch)
        case MergeChunk(chunk):
            store.merge_chunk(chunk)
        case FinishCopy():
            store.finish_copy()
        case TryWrite():
            store.try_write()
    return StoreDone(operation, store.position(), digest)


class Node:
    """One worker with its replica of the shard."""

    def __init__(self, cluster: Cluster, name: str, store: SimStore, rate: float = 1.0) -> None:
        self.cluster = cluster
        self.name = name
        self.store = store
        self.rate = rate
        """Clock speed, in local seconds per real second."""
        self.has_session = True
        self.is_stuck = False
        """The disk hangs, so no store operation completes."""
        self.holds_chunks = False
        """Defer reads of copy chunks, as the throttle would."""
        self.queue: deque[StoreOperation] = deque()
        self.actions: list[ReplicaAction] = []
        """All actions except store operations and messages, in order."""
        self.replica = self._make()
        self.next_wake: Monotonic | None = None

    @property
    def now(self) -> Monotonic:
        """The time on this node's clock."""
        return Monotonic(self.rate * self.cluster.now)

    def _make(self) -> Replica:
        return Replica(self.name, SHARD, TIMES, lambda now: self.has_session, self.now, self.cluster.protections)

    def restart(self, view: ShardView) -> None:
        """Restart the replica from its store, as a new process would."""
        self.queue.clear()
        self.cluster.drop(self.name)
        self.replica = self._make()
        self.assign(view)

    def assign(self, view: ShardView) -> None:
        """Deliver a shard view. A machine's first view also carries its store position."""
        is_first = self.replica.epoch == 0 and self.replica.state == "new"
        self.feed(Assigned(view, self.store.position() if is_first else None))
        if is_first:
            for other in self.cluster.nodes:
                if other != self.name and (self.name, other) not in self.cluster.cuts:
                    self.feed(PeerConnected(other))

    def feed(self, event: ReplicaEvent) -> list[ReplicaAction]:
        """Deliver an event and return the resulting actions."""
        step = self.replica.on_event(self.now, event)
        return self._take(step.actions, step.next_wake)

    def advance(self) -> list[ReplicaAction]:
        """Wake the replica at the current time and return its actions."""
        step = self.replica.on_advance(self.now)
        return self._take(step.actions, step.next_wake)

    def _take(self, actions: tuple[ReplicaAction, ...], next_wake: Monotonic | None) -> list[ReplicaAction]:
        self.next_wake = None if next_wake is None else Monotonic(next_wake / self.rate)
        self.replica.validate()
        for action in actions:
            match action:
                case SendToPeer():
                    self.cluster.post(self.name, action)
                case Settle() | ReportReplica():
                    self.actions.append(action)
                case _:
                    self.queue.append(action)
        return list(actions)

    def work(self, count: int = 1_000_000) -> int:
        """Perform up to `count` queued store operations and return how many ran."""
        done = 0
        held: list[StoreOperation] = []
        while self.queue and done < count and not self.is_stuck:
            operation = self.queue.popleft()
            if self.holds_chunks and isinstance(operation, ReadChunk):
                held.append(operation)
                continue
            done += 1
            try:
                end = perform(self.store, operation)
            except Exception as error:
                self.queue.clear()
                self.feed(StoreFailed(operation, error, self.store.position()))
                continue
            self.feed(end)
        self.queue.extend(held)
        return done

    def submit(self, token: int, register: str = "a", value: str | None = None) -> list[ReplicaAction]:
        """Submit a client write."""
        return self.feed(Submit(token, payload_of(register, value or f"v{token}", f"r{token}")))

    @property
    def settled(self) -> dict[int, Settle]:
        """The outcomes of submits and barriers, by token."""
        return {action.token: action for action in self.actions if isinstance(action, Settle)}

    @property
    def report(self) -> ReportReplica:
        """The latest report."""
        return next(action for action in reversed(self.actions) if isinstance(action, ReportReplica))


class Cluster:
    """A set of nodes and the messages in flight between them."""

    def __init__(self, *names: str, protections: Protections | None = None) -> None:
        self.now = Monotonic(100.0)
        self.protections = protections or Protections()
        self.cuts: set[tuple[str, str]] = set()
        """The broken streams, as (opener, other)."""
        self.mail: deque[tuple[str, SendToPeer]] = deque()
        self.nodes: dict[str, Node] = {}
        for name in names:
            self.add(name)

    def add(self, name: str, store: SimStore | None = None, rate: float = 1.0) -> Node:
        """Add a worker."""
        node = self.nodes[name] = Node(self, name, store or SimStore(), rate)
        for other in self.nodes.values():
            if other is not node and other.replica.state != "new":
                other.feed(PeerConnected(name))
        return node

    def view(self, epoch: int, primary: str, *in_sync: str, joining: tuple[str, ...] = (), **more: object) -> ShardView:
        """Build the primary's view of the shard. `assign` adapts it for the other replicas."""
        everybody = tuple(sorted({primary, *in_sync}))
        return ShardView(SHARD, 0, 1 << 64, epoch, ReplicaRole.PRIMARY, primary, everybody, joining, **more)  # type: ignore[arg-type]

    def assign(self, view: ShardView, *names: str) -> None:
        """Send a shard view to the named workers (default: all of its replicas)."""
        for name in names or (*view.in_sync, *view.joining):
            role = ReplicaRole.JOINING if name in view.joining else ReplicaRole.IN_SYNC
            role = ReplicaRole.PRIMARY if name == view.primary else role
            self.nodes[name].assign(replace(view, role=role))

    def form(self, primary: str, *others: str) -> Node:
        """Initialize a new shard and return its primary once it is serving."""
        self.assign(self.view(1, primary, *others, is_initialized=False))
        self.settle()
        self.assign(self.view(1, primary, *others))
        self.pass_time(TIMES.replica_lease_s * LEASE_MARGIN + 0.1)
        assert self.nodes[primary].replica.is_serving, self.nodes[primary].replica.state
        return self.nodes[primary]

    def post(self, sender: str, action: SendToPeer) -> None:
        """Queue a message, unless its stream is broken."""
        opener = (action.node_id, sender) if action.is_response else (sender, action.node_id)
        if opener not in self.cuts:
            self.mail.append((sender, action))

    def cut(self, opener: str, other: str) -> None:
        """Break a stream and drop its messages in flight."""
        self.cuts.add((opener, other))
        self._lose(lambda up, down: (up, down) == (opener, other))
        self.nodes[opener].feed(PeerLost(other))

    def repair(self, opener: str, other: str) -> None:
        """Reopen a stream."""
        self.cuts.discard((opener, other))
        self.nodes[opener].feed(PeerConnected(other))

    def drop(self, name: str) -> None:
        """Simulate a process exit by breaking its streams and reopening them."""
        self._lose(lambda up, down: name in (up, down))
        for other, node in self.nodes.items():
            if other != name and (other, name) not in self.cuts and node.replica.state != "new":
                node.feed(PeerLost(name))
                node.feed(PeerConnected(name))

    def _lose(self, is_lost: Callable[[str, str], bool]) -> None:
        def of(sender: str, action: SendToPeer) -> tuple[str, str]:
            return (action.node_id, sender) if action.is_response else (sender, action.node_id)

        self.mail = deque((sender, action) for sender, action in self.mail if not is_lost(*of(sender, action)))

    def deliver(self, count: int = 1_000_000) -> list[tuple[str, str, replication_pb2.ShardMessage]]:
        """Deliver up to `count` messages and return them as (from, to, message)."""
        arrived: list[tuple[str, str, replication_pb2.ShardMessage]] = []
        while self.mail and len(arrived) < count:
            sender, action = self.mail.popleft()
            arrived.append((sender, action.node_id, action.message))
            self.nodes[action.node_id].feed(PeerMessage(sender, action.message, action.is_response))
        return arrived

    def settle(self) -> None:
        """Deliver messages and perform store operations until none remain."""
        for _ in range(10_000):
            moved = len(self.deliver())
            moved += sum(node.work() for node in self.nodes.values())
            if not moved:
                return
        raise AssertionError("it never comes to rest")

    def pass_time(self, seconds: float) -> None:
        """Advance time, processing every wake-up, message and store operation on the way."""
        end = self.now + seconds
        self.settle()
        while self.now < end:
            wakes = [node.next_wake for node in self.nodes.values() if node.next_wake is not None]
            self.now = Monotonic(min([end, *(max(wake, self.now + 0.001) for wake in wakes)]))
            for node in self.nodes.values():
                if node.next_wake is not None and node.next_wake <= self.now:
                    node.advance()
            self.settle()
