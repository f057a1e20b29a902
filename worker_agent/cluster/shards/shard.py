"""Drive one replica state machine with its store, timer and pending requests.

Events and actions are processed synchronously on the event loop. Store operations run through storage/queue.py and
come back in order as StoreDone events. Only chunk reads may complete out of order, because they wait for the throttle.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from coordinator.api.v1 import replication_pb2, session_pb2, types_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.codec import fork_to_proto
from coordinator.common.model.errors import CoordinatorError, CorruptData, NotPrimary, OutcomeUnknown
from coordinator.common.runtime.shielding import shield
from worker_agent.cluster.replication import interface
from worker_agent.cluster.replication.interface import Progress, ReplicaRole, ReportReplica, ShardView
from worker_agent.cluster.replication.replica import Replica
from worker_agent.cluster.shards.context import ShardContext
from worker_agent.cluster.shards.integrity import StoreIntegrity
from worker_agent.cluster.shards.opening import FoundStore, StoreOpener, find_store
from worker_agent.cluster.shards.record_time import RecordTime
from worker_agent.cluster.state.interface import NodeAddress
from worker_agent.cluster.storage import operations
from worker_agent.cluster.storage.database import has_space_for_copy
from worker_agent.cluster.storage.interface import Reader
from worker_agent.cluster.storage.operations import Flushed, StoreDone, StoreFailed
from worker_agent.cluster.storage.queue import CHUNK_BYTES, HUNG_WRITE_FACTOR, StoreQueue
from worker_agent.cluster.storage.retention import describe_store

SECONDARY_FLUSH_FACTOR = 2
"""Factor by which a secondary replica's thresholds for flushing its write buffer exceed the primary's.

A secondary normally flushes at the same log positions as its primary, so that their digests can be compared. Its own
thresholds are only a fallback.
"""
NEVER_PROMISED = Monotonic(-math.inf)

COPY_POLL_S = 0.5
"""How often a throttled copy checks the rate limit, so that a new rate applies to it too."""

_log = logging.getLogger(__name__)


class LocalShard:
    """A local replica that implements HostedShard. Call `open` once, and `close` when done."""

    def __init__(self, view: ShardView, path: Path, context: ShardContext, promised_from: Monotonic) -> None:
        """Create a shard. `promised_from` is the latest time at which a previous instance may have granted a lease."""
        self.view = view
        self.last_report: session_pb2.ReplicaReport | None = None
        self._path = path
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._queue: StoreQueue | None = None
        self._replica: Replica | None = None
        self._opener = StoreOpener(view.shard_id)
        self._is_closed = False
        self._is_lost = False
        """True while this replica is assigned as in sync but has no usable store."""
        self._recreate_task: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._promised_from = promised_from
        self._timer: asyncio.TimerHandle | None = None
        self._wake_at: Monotonic | None = None
        self._tokens = itertools.count(1)
        self._record_time = RecordTime()
        self._waiting: dict[int, asyncio.Future[int]] = {}
        self.integrity = StoreIntegrity(
            view.shard_id,
            context.scrub_stats,
            queue=self.active_queue,
            is_last_copy=self._is_last_copy,
            abandon=self._abandon,
            on_repaired=lambda: context.on_repaired(self),
        )
        self._published: tuple[object, ...] = ()
        self._summary: object = None
        self._was_serving = False

    # Opening and closing

    @property
    def is_open(self) -> bool:
        """True once there is a replica with a store."""
        return self._replica is not None

    @property
    def replica(self) -> Replica | None:
        """The state machine, while the shard is open."""
        return self._replica

    @property
    def is_opening(self) -> bool:
        """True while the store is being opened or created."""
        return self._replica is None and not self._is_lost and not self._is_closed

    async def open(
        self, parents: Sequence[Path] = (), parent_locks: Sequence[asyncio.Lock] = (), *, replace_existing: bool = False
    ) -> None:
        """Open or create the store and start the replica, or report it lost. Each attempt holds `parent_locks`."""
        context = self._context

        def find() -> FoundStore | None:
            found = find_store(
                self._path, self.view, parents, context.store_settings, replace_existing=replace_existing
            )
            if found is not None and context.is_crowded:
                found.store.make_compact()
            return found

        async def recover_and_find() -> FoundStore | None:
            await context.commits.recover(context.store_settings)
            return await self._loop.run_in_executor(context.commits.pools.openings, find)

        try:
            found = await self._opener.run(
                recover_and_find, parent_locks, lambda: not self._is_closed, lambda: self.view.is_initialized
            )
        except CorruptData as error:
            self._mark_lost(str(error))
            return
        if found is None:
            if not self._is_closed:
                self._mark_lost(f"{self._path.name} is missing")
            return
        store = found.store
        if found.is_new:
            self._promised_from = NEVER_PROMISED
        self._queue = StoreQueue(store, context.commits, self._on_store)
        if self._is_closed:
            await self._close_store()
            return
        self._replica = Replica(
            context.node_id,
            self.view.shard_id,
            context.replica_settings,
            context.has_session_lease,
            self._promised_from,
        )
        self.feed(interface.Assigned(self.view, store.position()))
        for peer in context.connected_peers():
            self.feed(interface.PeerConnected(peer))

    def _mark_lost(self, reason: str) -> None:
        self._is_lost = True
        _log.error("shard %d: this replica has no usable data: %s", self.view.shard_id, reason)
        self._report(ReportReplica(self.view.epoch, Progress.LOST, reason=reason))

    async def close(self, *, checkpoints: bool = True) -> None:
        """Stop the replica and close its store. Pending requests fail with OutcomeUnknown."""
        self._is_closed = True
        self.integrity.stop_repair()
        self._replica = None
        self._publish_state()
        self._set_timer(None)
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(OutcomeUnknown(f"shard {self.view.shard_id} was closed on this worker; try again"))
        self._waiting.clear()
        if self._recreate_task is not None:
            self._recreate_task.cancel()
            await asyncio.gather(self._recreate_task, return_exceptions=True)
        await self._close_store(checkpoints=checkpoints)
        self._context.on_changed()

    async def _close_store(self, *, checkpoints: bool = True) -> None:
        queue, self._queue = self._queue, None
        if queue is not None:
            self._closing = asyncio.create_task(queue.close(checkpoints=checkpoints))
        if self._closing is not None:
            # An interrupted close would leave the store dependent on the commit log.
            await shield(self._closing)

    # Events

    def assign(self, view: ShardView) -> None:
        """Apply a new assignment of this shard."""
        if view is self.view or view == self.view:
            return
        self.view = view
        self.integrity.on_replicas_changed()
        if self._is_lost:
            if view.role is ReplicaRole.JOINING:
                self._is_lost = False
                self._recreate()
            else:
                self._report(ReportReplica(view.epoch, Progress.LOST, reason="the replica still has no data"))
        elif self.is_open:
            self._apply_view(view)

    def _apply_view(self, view: ShardView) -> None:
        # If the split or merge is impossible, stay unsealed and keep serving; the leader will abort it.
        can_seal = (
            view.is_sealed
            and self.integrity.is_verified
            and not (self.integrity.corruption or self.integrity.verification_error)
        )
        self.feed(interface.Assigned(replace(view, is_sealed=can_seal and has_space_for_copy(self._path))))
        if view.is_sealed and not self.integrity.is_verified:
            self.integrity.verify(lambda: self._apply_view(view) if self.view == view else None)

    def _recreate(self) -> None:
        async def recreate() -> None:
            await self._close_store()
            await self.open(replace_existing=True)

        self._replica = None
        self.integrity.reset()
        self._publish_state()
        self._promised_from = self._context.clock.monotonic()
        self._recreate_task = asyncio.create_task(recreate(), name=f"recreate shard {self.view.shard_id}")

    def feed(self, event: interface.ReplicaEvent) -> None:
        """Pass an event to the replica and perform the resulting actions."""
        if self._replica is not None:
            now = self._context.clock.monotonic()
            self._run_step(now, self._replica.on_event(now, event))

    def take(self, event: interface.ReplicaEvent) -> None:
        """Pass an event to the replica like `feed`, but defer `advance`, so that a batch of events shares one call."""
        if (replica := self._replica) is not None:
            if replica.take(self._context.clock.monotonic(), event):
                self._context.commits.defer(self.advance)
            if actions := replica.take_actions():
                self._perform(actions)

    def _on_timer(self) -> None:
        self._timer = self._wake_at = None
        self.advance()

    def advance(self) -> None:
        """Advance the replica state machine to the current time, and perform the resulting actions."""
        if self._replica is not None:
            now = self._context.clock.monotonic()
            self._run_step(now, self._replica.on_advance(now))

    def _run_step(self, now: Monotonic, step: interface.ReplicaStep) -> None:
        if step.actions:
            self._perform(step.actions)
        if self._context.idle.update(now, self.view.shard_id, self._replica):
            self._set_timer(None)
        elif step.next_wake is not None and (self._wake_at is None or step.next_wake < self._wake_at):
            # An early wake-up is harmless, and cheaper than moving the timer at every step.
            self._set_timer(step.next_wake)
        if self._replica is not None and (summary := (self._replica.summary, self.view)) != self._summary:
            self._summary = summary
            self._publish_state()

    def _publish_state(self) -> None:
        if self._replica is None:
            self._summary = None
        elif self._queue is not None:
            self._queue.flush_factor = 1 if self._replica.is_primary else SECONDARY_FLUSH_FACTOR
            self._queue.buffer.keeps_log = self.view.has_absent or bool(self.view.joining)
        if self._replica is not None and (view := self._replica.view) is not None and view.epoch > self.view.epoch:
            self.view = view  # A direct handoff (replication/handoff.py) arrives before its assignment.
        current = (self.view.epoch, self.view.role, self.state, self._primary_id)
        if current != self._published:
            self._published = current
            is_corrupt = bool(self.integrity.corruption) or self.integrity.is_abandoned
            self._context.record_state(self.shard_id, self.state, is_corrupt=is_corrupt)
        serves_clients = self.is_serving and not self.restoring_from
        if serves_clients != self._was_serving:
            self._was_serving = serves_clients
            self._context.on_serving(self, self._was_serving)

    def _set_timer(self, wake: Monotonic | None) -> None:
        self._wake_at = wake
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if wake is not None:
            delay_s = max(0.0, wake - self._context.clock.monotonic())
            self._timer = self._loop.call_later(delay_s, self._on_timer)

    def _perform(self, actions: Sequence[interface.ReplicaAction]) -> None:
        for action in actions:
            match action:
                case interface.Settle(token, sequence, error):
                    self._settle(token, sequence, error)
                case interface.SendToPeer(node_id, message, is_response):
                    self._context.send(node_id, message, is_response)
                case interface.ReportReplica():
                    if action.progress is Progress.LOST and not self._is_lost:
                        self._is_lost, self._summary = True, None
                        _log.warning("shard %d: this replica is lost: %s", self.view.shard_id, action.reason)
                    self._report(action)
                case operations.ReadChunk():
                    offset = self._context.copy_rate.taken
                    self._context.copy_rate.take(self._loop.time(), CHUNK_BYTES)
                    self._read_chunk(action, offset)
                case _:
                    assert self._queue is not None, "a replica has a store"
                    self._queue.put(action)
                    self._queue.start()

    def _settle(self, token: int, sequence: int, error: CoordinatorError | None) -> None:
        future = self._waiting.pop(token, None)
        if future is None or future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(sequence)

    def _report(self, action: ReportReplica) -> None:
        report = self.last_report = session_pb2.ReplicaReport(
            shard_id=self.view.shard_id,
            epoch=action.epoch,
            progress=session_pb2.ReplicaProgress.ValueType(action.progress.value),
            caught_up=action.caught_up,
            lagging=action.lagging,
            last_sequence=self.last_sequence,
            reason=action.reason,
            is_unconfirmed=action.is_unconfirmed,
            fork=fork_to_proto(action.fork) if action.fork else None,
            unacknowledged=fork_to_proto(action.unacknowledged) if action.unacknowledged else None,
        )
        self._context.report(report)

    def _on_store(self, event: StoreDone | StoreFailed | Flushed) -> None:
        if isinstance(event, StoreFailed):
            _log.warning("shard %d: %s", self.view.shard_id, event.error)
            if isinstance(event.error, CorruptData) and self.integrity.report_corruption(event.error):
                return
            self.feed(event)
            return
        if isinstance(event, StoreDone) and event.chunk is not None:
            self._context.copy_rate.refund(CHUNK_BYTES - len(event.chunk.rows))
        self.take(event)

    def active_queue(self) -> StoreQueue | None:
        """Return the store's operation queue, or None if the shard is not open or its replica is lost."""
        return self._queue if self.is_open and not self._is_lost else None

    def _is_last_copy(self) -> bool:
        return self.view.in_sync == (self._context.node_id,)

    def _abandon(self, error: CorruptData) -> None:
        self.feed(StoreFailed(operations.SeeEpoch(0), error, None))

    def report_corruption(self, error: CorruptData) -> bool:
        return self.integrity.report_corruption(error)

    def _read_chunk(self, action: operations.ReadChunk, offset: float) -> None:
        if self._queue is None or self._replica is None:
            return
        delay_s = self._context.copy_rate.delay_s(self._loop.time(), offset)
        if not action.cursor and not self.integrity.is_verified:
            self.integrity.verify(lambda: self._read_chunk(action, offset))
        elif not action.cursor and self.integrity.verification_error:
            # The first chunk would make the receiver replace an older copy, in which these rows may be intact.
            self.feed(StoreFailed(action, CorruptData(self.integrity.verification_error), self._queue.buffer.position))
        elif delay_s:
            self._loop.call_later(min(delay_s, COPY_POLL_S), self._read_chunk, action, offset)
        else:
            self._queue.put(action)
            self._queue.start()

    # HostedShard

    @property
    def shard_id(self) -> int:
        return self.view.shard_id

    @property
    def last_sequence(self) -> int:
        """The sequence number of the last durable record."""
        return self._replica.last_sequence if self._replica is not None else 0

    def handoff_message(self) -> replication_pb2.Handoff:
        """Build the message that tells other replicas that this primary has stopped."""
        return self._replica.handoff_message() if self._replica is not None else replication_pb2.Handoff()

    @property
    def epoch(self) -> int:
        return self.view.epoch

    @property
    def primary_epoch(self) -> int:
        has_handed_off = self.view.role is ReplicaRole.PRIMARY and not self.is_primary
        return self.view.epoch + 1 if has_handed_off else self.view.epoch

    @property
    def _primary_id(self) -> str:
        return (self._replica.primary_id if self._replica is not None else "") or self.view.primary

    @property
    def primary(self) -> NodeAddress:
        return self._context.endpoint(self._primary_id)

    @property
    def is_primary(self) -> bool:
        return self._primary_id == self._context.node_id

    @property
    def is_serving(self) -> bool:
        return self._replica is not None and self._replica.is_serving

    @property
    def lo(self) -> int:
        return self.view.lo

    @property
    def hi(self) -> int:
        return self.view.hi

    @property
    def restoring_from(self) -> str:
        return self.view.restoring_from

    @property
    def in_sync(self) -> Sequence[str]:
        return self.view.in_sync

    @property
    def in_sync_count(self) -> int:
        return len(self.view.in_sync)

    @property
    def min_in_sync(self) -> int:
        return self.view.min_in_sync

    @property
    def reader(self) -> Reader | None:
        return self._queue.reader() if self._queue is not None and self._replica is not None else None

    def may_read(self) -> bool:
        return self._replica is not None and self._replica.may_read(self._context.clock.monotonic())

    def may_read_alone(self) -> bool:
        return self._replica is not None and self._replica.may_read_alone(self._context.clock.monotonic())

    def barrier(self) -> asyncio.Future[int]:
        return self._request(interface.Barrier(next(self._tokens)))

    def submit(self, payload: bytes) -> asyncio.Future[int]:
        clock, newest_ms = self._context.clock, self._queue.buffer.newest_ms if self._queue is not None else 0
        time_ms = self._record_time.next_ms(clock.monotonic(), clock.wall_ms(), newest_ms)
        return self._request(interface.Submit(next(self._tokens), payload, time_ms))

    def _request(self, event: interface.Submit | interface.Barrier) -> asyncio.Future[int]:
        future: asyncio.Future[int] = self._loop.create_future()
        if self._replica is None or not self._replica.is_serving:
            endpoint = self.primary
            future.set_exception(
                NotPrimary(
                    f"worker {self._context.node_id} does not serve shard {self.view.shard_id} now; its primary is "
                    f"{endpoint.node_id or 'not known'}",
                    primary_id=endpoint.node_id,
                    primary_address=endpoint.address,
                    shard_id=self.view.shard_id,
                )
            )
            return future
        self._waiting[event.token] = future
        if isinstance(event, interface.Submit):
            self._replica.take(self._context.clock.monotonic(), event)
            self._context.commits.defer_until_tick(self.advance)
        elif self._context.idle.add_to_confirm(self.view.shard_id):
            self._replica.take(self._context.clock.monotonic(), event)
            self._perform(self._replica.take_actions())
            self._context.commits.defer(self._confirm_idle_shards)
        else:
            self.take(event)  # The barriers of one event loop iteration share a message.
        return future

    def _confirm_idle_shards(self) -> None:
        self._context.idle.confirm(self._context.clock.monotonic())

    def stale_age_s(self) -> float | None:
        age_s = self._replica.age_s(self._context.clock.monotonic()) if self._replica is not None else math.inf
        return age_s if age_s < math.inf else None

    # Status

    @property
    def problem(self) -> str:
        """Why the store cannot be written, or a primary's store cannot be opened; empty if healthy.

        The usual cause is a full disk. A hung disk returns no errors, so it is detected by write duration. Lost
        replicas are reported separately.
        """
        if self._is_lost:
            return ""
        if self._replica is None or self._queue is None:
            return self._opener.problem * self.is_primary
        hung_s = self._context.slowdown() * HUNG_WRITE_FACTOR * self._context.replica_settings.lag_timeout_s
        if self._queue.writing_s > hung_s:
            return f"the disk is hung: one write has taken {self._queue.writing_s:.0f} s so far"
        return self._replica.problem

    @property
    def state(self) -> str:
        """The replica's state name, for status and metrics."""
        if self._is_lost:
            return "lost"
        return self._replica.state if self._replica is not None else "opening"

    def idle_copy(self) -> types_pb2.ShardCopy | None:
        """Describe the store if it has had no serving primary for two lease periods, so that recovery can use it."""
        queue, age_s = self.active_queue(), self.stale_age_s()
        if (
            queue is None
            or not self.view.is_initialized
            or (age_s is not None and age_s < 2 * self._context.replica_settings.replica_lease_s)
        ):
            return None
        copy = describe_store(queue.store, queue.buffer.position)
        copy.node_id, copy.path, copy.is_open = self._context.node_id, self._path.name, True
        return copy

    async def stats(self) -> session_pb2.ShardStats | None:
        """Return the shard's size and copy progress, or None without a store."""
        stats, rows = await self.integrity.stats()
        if stats is not None and rows is not None:
            copies = self._replica.copies() if self._replica is not None else ()
            stats.last_sequence = self.last_sequence
            stats.copied_rows, stats.copy_rows = sum(copy.rows for copy in copies), rows if copies else 0
            stats.copied_bytes = sum(copy.bytes for copy in copies)
        return stats
