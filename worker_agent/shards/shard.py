"""One hosted shard: a replica machine with its store, its timer and whoever waits for it. Driven by shards.py.

Nothing here awaits but the opening and the closing: events are fed and actions performed on the event loop. Store
operations queue up and run in batches in the thread pool; each that ended well comes back as StoreDone in its order. A
copy's chunk is read when the copy rate allows, so it alone may be overtaken.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from coordinator.api.v1 import replication_pb2, session_pb2, types_pb2
from coordinator.machine.codec import fork_to_proto
from coordinator.model import Monotonic
from coordinator.model.errors import CoordinatorError, CorruptData, NotPrimary, OutcomeUnknown
from worker_agent.replication import interface
from worker_agent.replication.interface import Progress, ReplicaRole, ReportReplica, ShardView, StoreDone, StoreFailed
from worker_agent.replication.replica import Replica
from worker_agent.shards.context import ShardContext
from worker_agent.shards.integrity import StoreCare
from worker_agent.shards.opening import FoundStore, Opening, find_store
from worker_agent.shards.record_time import RecordTime
from worker_agent.state.interface import Endpoint
from worker_agent.storage.database import has_space_for_copy
from worker_agent.storage.interface import Reader
from worker_agent.storage.queue import CHUNK_BYTES, HUNG_WRITE_FACTOR, StoreQueue
from worker_agent.storage.retention import describe_store

NEVER_PROMISED = Monotonic(-math.inf)

_log = logging.getLogger(__name__)


class Shard:
    """One shard of this worker; a HostedShard of state/interface.py. `open` is called once, `close` at the end."""

    def __init__(self, view: ShardView, path: Path, context: ShardContext, promised_from: Monotonic) -> None:
        """`promised_from` is when this worker may last have given a lease that this object knows nothing of."""
        self.view = view
        self.last_report: session_pb2.ReplicaReport | None = None
        self._path = path
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._queue: StoreQueue | None = None
        self._replica: Replica | None = None
        self._opening = Opening(view.shard_id)
        self._is_closed = False
        self._is_lost = False
        """True while there is no store that may be used, although this replica is in sync."""
        self._again: asyncio.Task[None] | None = None
        self._promised_from = promised_from
        self._timer: asyncio.TimerHandle | None = None
        self._wake_at: Monotonic | None = None
        self._tokens = itertools.count(1)
        self._record_time = RecordTime()
        self._waiting: dict[int, asyncio.Future[int]] = {}
        self.care = StoreCare(
            view.shard_id, context.scrub_stats, self._used_queue, self._is_last_copy, self._give_up_damaged
        )
        self._shown: tuple[object, ...] = ()
        self._was_serving = False

    # Opening and closing

    @property
    def is_open(self) -> bool:
        """True once there is a replica with a store."""
        return self._replica is not None

    @property
    def is_opening(self) -> bool:
        """True while its store is being opened or made."""
        return self._replica is None and not self._is_lost and not self._is_closed

    async def open(
        self, parents: Sequence[Path] = (), turns: Sequence[asyncio.Lock] = (), *, is_anew: bool = False
    ) -> None:
        """Opens or makes the store, and begins; or reports the replica as lost. `turns` are held while it is tried."""
        context = self._context

        def find() -> FoundStore | None:
            return find_store(self._path, self.view, parents, context.store_settings, is_anew=is_anew)

        try:
            found = await self._opening.run(
                find, context.openings_pool, turns, lambda: not self._is_closed, lambda: self.view.is_initialized
            )
        except CorruptData as error:
            self._lose(str(error))
            return
        if found is None:
            if not self._is_closed:
                self._lose(f"{self._path.name} is not there")
            return
        store = found.store
        if found.is_new:
            self._promised_from = NEVER_PROMISED
        self._queue = StoreQueue(store, context.pool, context.copies_pool, self._on_store)
        if self._is_closed:
            await self._close_store()
            return
        self._replica = Replica(
            context.node_id, self.view.shard_id, context.times, context.has_session_lease, self._promised_from
        )
        self.feed(interface.Assigned(self.view, store.position()))
        for peer in context.connected_peers():
            self.feed(interface.PeerConnected(peer))

    def _lose(self, reason: str) -> None:
        self._is_lost = True
        _log.error("shard %d: this replica has no data that can be used: %s", self.view.shard_id, reason)
        self._report(ReportReplica(self.view.epoch, Progress.LOST, reason=reason))

    async def close(self, *, checkpoints: bool = True) -> None:
        """Ends it; what was not settled is unknown."""
        self._is_closed = True
        self._replica = None
        self._show()
        self._set_timer(None)
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(OutcomeUnknown(f"shard {self.view.shard_id} was closed here; ask again"))
        self._waiting.clear()
        if self._again is not None:
            self._again.cancel()
            await asyncio.gather(self._again, return_exceptions=True)
        await self._close_store(checkpoints=checkpoints)
        self._context.on_changed()

    async def _close_store(self, *, checkpoints: bool = True) -> None:
        queue, self._queue = self._queue, None
        if queue is not None:
            await queue.close(checkpoints=checkpoints)

    # Events

    def assign(self, view: ShardView) -> None:
        """This is the shard now."""
        if view is self.view or view == self.view:
            return
        self.view = view
        self.care.look_again()
        if self._is_lost:
            if view.role is ReplicaRole.JOINING:
                self._is_lost = False
                self._begin_anew()
            else:
                self._report(ReportReplica(view.epoch, Progress.LOST, reason="it still has no data"))
        elif self.is_open:
            self._follow(view)

    def _follow(self, view: ShardView) -> None:
        # Where a cut or a join cannot be made the shard goes on unsealed, and the leader gives it up.
        can_be_cut = view.is_sealed and self.care.is_sure and not (self.care.damage or self.care.unfit)
        self.feed(interface.Assigned(replace(view, is_sealed=can_be_cut and has_space_for_copy(self._path))))
        if view.is_sealed and not self.care.is_sure:
            self.care.make_sure(lambda: self._follow(view) if self.view == view else None)

    def _begin_anew(self) -> None:
        async def again() -> None:
            await self._close_store()
            await self.open(is_anew=True)

        self._replica = None
        self.care.begin_anew()
        self._show()
        self._promised_from = self._context.clock.monotonic()
        self._again = asyncio.create_task(again(), name=f"begin shard {self.view.shard_id} anew")

    def feed(self, event: interface.ReplicaEvent) -> None:
        """Lets the replica take an event in, and performs what it wants."""
        if self._replica is not None:
            self._take(self._replica.on_event(self._context.clock.monotonic(), event))

    def _advance(self) -> None:
        self._timer = None
        if self._replica is not None:
            self._take(self._replica.on_advance(self._context.clock.monotonic()))

    def _take(self, step: interface.ReplicaStep) -> None:
        for action in step.actions:
            self._perform(action)
        if step.next_wake != self._wake_at or self._timer is None:
            self._set_timer(step.next_wake)
        if self._queue is not None:
            self._queue.start()
        self._show()

    def _show(self) -> None:
        if self._replica is not None and (view := self._replica.view) is not None and view.epoch > self.view.epoch:
            self.view = view  # It took over from hand to hand (replication/handoff.py); the assignment comes after.
        shown = (self.view.epoch, self.view.role, self.state, self._primary_id)
        if shown != self._shown:
            self._shown = shown
            self._context.note(self)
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
            self._timer = self._loop.call_later(delay_s, self._advance)

    def _perform(self, action: interface.ReplicaAction) -> None:
        match action:
            case interface.SendToPeer(node_id, message, is_answer):
                self._context.send(node_id, message, is_answer)
            case interface.Settle(token, sequence, error):
                self._settle(token, sequence, error)
            case interface.ReportReplica():
                if action.progress is Progress.LOST:
                    self._is_lost = True
                self._report(action)
            case interface.ReadChunk():
                self._read_chunk(action, self._context.copy_rate.book(self._loop.time(), CHUNK_BYTES))
            case _:
                assert self._queue is not None, "a replica has a store"
                self._queue.put(action)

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
        )
        self._context.report(report)

    def _on_store(self, event: StoreDone | StoreFailed) -> None:
        if isinstance(event, StoreFailed):
            _log.warning("shard %d: %s", self.view.shard_id, event.error)
            if isinstance(event.error, CorruptData) and self.care.note(event.error):
                return
        elif event.chunk is not None:
            self._context.copy_rate.give_back(CHUNK_BYTES - len(event.chunk.rows))
        self.feed(event)

    def _used_queue(self) -> StoreQueue | None:
        return self._queue if self.is_open and not self._is_lost else None

    def _is_last_copy(self) -> bool:
        return self.view.in_sync == (self._context.node_id,)

    def _give_up_damaged(self, error: CorruptData) -> None:
        self.feed(StoreFailed(interface.SeeEpoch(0), error, None))

    def report_corruption(self, error: CorruptData) -> bool:
        return self.care.note(error)

    def _read_chunk(self, action: interface.ReadChunk, place: int) -> None:
        if self._queue is None or self._replica is None:
            return
        delay_s = self._context.copy_rate.delay_s(self._loop.time(), place)
        if not action.cursor and not self.care.is_sure:
            self.care.make_sure(lambda: self._read_chunk(action, place))
        elif not action.cursor and self.care.unfit:
            # Its receiver would forget an older copy for the first rows, which may have what is damaged here.
            self.feed(StoreFailed(action, CorruptData(self.care.unfit), self._queue.store.position()))
        elif delay_s:
            self._loop.call_later(delay_s, self._read_chunk, action, place)
        else:
            self._queue.put(action)
            self._queue.start()

    # HostedShard

    @property
    def shard_id(self) -> int:
        return self.view.shard_id

    @property
    def last_sequence(self) -> int:
        """The last record that is on disk."""
        return self._replica.last_sequence if self._replica is not None else 0

    def last_word(self) -> replication_pb2.Ceded:
        """What the others are to hear once this primary has stopped."""
        return self._replica.last_word() if self._replica is not None else replication_pb2.Ceded()

    @property
    def epoch(self) -> int:
        return self.view.epoch

    @property
    def primary_epoch(self) -> int:
        has_ceded = self.view.role is ReplicaRole.PRIMARY and not self.is_primary
        return self.view.epoch + 1 if has_ceded else self.view.epoch

    @property
    def _primary_id(self) -> str:
        return (self._replica.primary_id if self._replica is not None else "") or self.view.primary

    @property
    def primary(self) -> Endpoint:
        return self._context.place(self._primary_id)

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
    def in_sync_count(self) -> int:
        return len(self.view.in_sync)

    @property
    def reader(self) -> Reader | None:
        return self._queue.reader() if self._queue is not None and self._replica is not None else None

    def may_read(self) -> bool:
        return self._replica is not None and self._replica.may_read(self._context.clock.monotonic())

    async def barrier(self) -> None:
        await self._ask(lambda token: interface.Barrier(token))

    def submit(self, payload: bytes) -> asyncio.Future[int]:
        clock, newest_ms = self._context.clock, self._queue.store.newest_ms if self._queue is not None else 0
        time_ms = self._record_time.next_ms(clock.monotonic(), clock.wall_ms(), newest_ms)
        return self._ask(lambda token: interface.Submit(token, payload, time_ms))

    def _ask(self, make: Callable[[int], interface.ReplicaEvent]) -> asyncio.Future[int]:
        future: asyncio.Future[int] = self._loop.create_future()
        if not self.is_serving:
            place = self.primary
            future.set_exception(
                NotPrimary(
                    f"worker {self._context.node_id} does not serve shard {self.view.shard_id} now; its primary is "
                    f"{place.node_id or 'not known'}",
                    primary_id=place.node_id,
                    primary_address=place.address,
                    shard_id=self.view.shard_id,
                )
            )
            return future
        token = next(self._tokens)
        self._waiting[token] = future
        self.feed(make(token))
        return future

    def stale_age_s(self) -> float | None:
        age_s = self._replica.age_s(self._context.clock.monotonic()) if self._replica is not None else math.inf
        return age_s if age_s < math.inf else None

    # For people and for the leader

    @property
    def problem(self) -> str:
        """Why its store takes no writes, or cannot be opened although this worker is to answer; empty when all is well.

        Mostly the disk is full. On one that hangs nothing ever fails. What is lost is reported as that.
        """
        if self._is_lost:
            return ""
        if self._replica is None or self._queue is None:
            return self._opening.problem * self.is_primary
        if self._queue.writing_s > HUNG_WRITE_FACTOR * self._context.times.lag_timeout_s:
            return f"its disk hangs: one write has taken {self._queue.writing_s:.0f} s so far"
        return self._replica.problem

    @property
    def state(self) -> str:
        """What it is doing, in a word."""
        if self._is_lost:
            return "lost"
        return self._replica.state if self._replica is not None else "opening"

    def idle_copy(self) -> types_pb2.ShardCopy | None:
        """Describe the store if it has had no serving primary for two lease periods, so that recovery can use it."""
        queue, age_s = self._used_queue(), self.stale_age_s()
        if (
            queue is None
            or not self.view.is_initialized
            or (age_s is not None and age_s < 2 * self._context.times.replica_lease_s)
        ):
            return None
        copy = describe_store(queue.store)
        copy.node_id, copy.path, copy.is_open = self._context.node_id, self._path.name, True
        return copy

    async def figures(self) -> session_pb2.ShardStats | None:
        """How much is in it; None while it has no store."""
        figure, rows = await self.care.figure()
        if figure is not None and rows is not None:
            copies = self._replica.copies() if self._replica is not None else ()
            figure.last_sequence = self.last_sequence
            figure.copied_rows, figure.copy_rows = sum(copy.rows for copy in copies), rows if copies else 0
            figure.copied_bytes = sum(copy.bytes for copy in copies)
        return figure
