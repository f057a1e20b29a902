"""The host of a worker's shards: opens their stores, lets their replicas decide, and brings them their peers' words.

    assignment in force --> follow() --> one _Shard each: replica machine + store + timer
    peers (replication.py) <--> replica machines --> reports to the leader
    services (state/core.py) --> locate, submit, barrier, reader

Everything but the stores belongs to the event loop's thread. A shard's store operations run in a thread pool, one batch
at a time per shard and in the order of their actions; those that gather while a batch runs are the next one. Behind an
operation that failed nothing of its batch and its queue is done; the replica is told, and decides anew.

Order rules:

1. Shards that an assignment no longer names are closed before new ones are opened: a child's store is made of its
   parents' files, one child after the other: who reads a store has it for itself. A parent's files are deleted once
   children made from them here cover its whole range.
2. Any other copy is deleted only when the leader allows it (retained.py), at least `delete_delay_s` after it was
   given up, so that a returning replica can catch up from it. Restored masters know nothing of splits and moves after
   their backup, so the copies that they do not assign are set aside for an operator.
3. A store that is missing, or damaged, is made anew only for a replica that is joining, or for a shard that was never
   formed. An in-sync one reports itself LOST instead; it holds no data, and may not count as if it did. One that
   cannot be opened or made for another reason, as on a full disk, is tried again until it can.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from coordinator.api.v1 import replication_pb2, session_pb2
from coordinator.config.settings import StateSettings
from coordinator.model import Clock, Monotonic
from coordinator.runtime.threads import in_thread
from worker_agent.replication.interface import (
    Foresee,
    PeerConnected,
    PeerLost,
    PeerMessage,
    ReplicaRole,
    ReplicaSettings,
    ShardView,
)
from worker_agent.replication.transport import Replication
from worker_agent.shards.context import ShardContext
from worker_agent.shards.handoff_times import HandoffTimes
from worker_agent.shards.integrity import ScrubStats
from worker_agent.shards.redirects import Redirects
from worker_agent.shards.retained import RetainedCopies
from worker_agent.shards.scrub import Scrub
from worker_agent.shards.shard import Shard
from worker_agent.shards.shutdown import HandOver
from worker_agent.state.interface import Elsewhere, Endpoint, HostedShard
from worker_agent.storage.files import prepare_set_aside_directory, set_all_aside
from worker_agent.storage.queue import make_copies_pool
from worker_agent.storage.store import StoreSettings

STORE_THREADS = 8
PROBES_MAX = 65_536
"""Shards of which a question is kept until they are open."""
SUFFIX = ".sqlite"

_log = logging.getLogger(__name__)


class Shards:
    """All shards of one worker."""

    def __init__(
        self,
        node_id: str,
        directory: Path,
        clock: Clock,
        settings: StateSettings,
        times: ReplicaSettings,
        has_session_lease: Callable[[Monotonic], bool],
        report: Callable[[session_pb2.ReplicaReport], None],
        on_serving: Callable[[Shard, bool], None] = lambda shard, is_serving: None,
        on_heir: Callable[[str], None] = lambda address: None,
        restored_cluster_id: str = "",
    ) -> None:
        """`on_heir` is told where a worker is that may take over a shard which this one answers for.

        `restored_cluster_id` is that of a cluster which this process is the first one to join.
        """
        self._node_id = node_id
        self._clock = clock
        self._dropped_at: dict[int, Monotonic] = {}
        """When a shard was given up: a lease that its replica gave may run since."""
        self._started_at = clock.monotonic()
        self._on_heir = on_heir
        self._directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self._settings = settings
        self._shards: dict[int, Shard] = {}
        self._by_range: list[Shard] = []
        self._lows: list[int] = []
        self._closing: dict[int, asyncio.Task[None]] = {}
        self._turns: dict[int, asyncio.Lock] = {}
        """Of parents, held by a child while it is made of one."""
        self._retained = RetainedCopies(node_id, directory, clock, settings.delete_delay_s, self._is_in_use)
        self._sweeping: asyncio.Task[None] | None = None
        self._gone = Redirects()
        self._addresses: dict[str, str] = {}
        self._damaged: set[int] = set()
        """Shards that were given up because of damage: their files are not used again."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._pool = ThreadPoolExecutor(STORE_THREADS, thread_name_prefix="store")
        self._openings_pool = ThreadPoolExecutor(STORE_THREADS, thread_name_prefix="openings")
        self._copies_pool = make_copies_pool()
        self._change: asyncio.Future[None] | None = None
        self._aside = prepare_set_aside_directory(directory, restored_cluster_id)
        self._probes: dict[int, PeerMessage] = {}
        """The latest question of a primary about each shard that is not open here; answered as soon as it is."""
        self._replication: Replication | None = None
        self._context = ShardContext(
            node_id=node_id,
            pool=self._pool,
            openings_pool=self._openings_pool,
            copies_pool=self._copies_pool,
            clock=clock,
            store_settings=StoreSettings(
                remembered_ms=round(settings.request_id_ttl_s * 1_000), log_records_kept=settings.log_records_kept
            ),
            times=times,
            has_session_lease=has_session_lease,
            report=report,
            send=self._send,
            connected_peers=lambda: self._replication.open_peers() if self._replication is not None else (),
            place=self._place,
            on_changed=self._on_changed,
            changed=self.changed,
            on_serving=on_serving,
        )
        self._hand_over = HandOver(self._context)

    def attach(self, replication: Replication) -> None:
        """Gives it the streams to the other workers."""
        self._replication = replication

    # Assignments

    def follow(self, views: Iterable[ShardView], peers: Mapping[str, str], copy_bytes_per_s: int) -> None:
        """An assignment is in force: these are the shards now, and where the other workers are."""
        self._context.copy_rate.set(asyncio.get_running_loop().time(), copy_bytes_per_s)
        wanted = {view.shard_id: view for view in views}
        # Where their primaries are only the assignment before this one may know: they go first.
        for shard_id in [held for held in self._shards if held not in wanted]:
            self._give_up(self._shards.pop(shard_id))
        self._addresses = dict(peers)
        if self._replication is not None:
            self._replication.follow(self._wanted_peers(wanted.values()))
        ours = [view for view in wanted.values() if view.role is ReplicaRole.PRIMARY]
        for heir in {node_id for view in ours for node_id in (*view.joining, view.handoff_to)}:
            if address := self._addresses.get(heir):
                self._on_heir(address)
        for shard_id, view in wanted.items():
            held = self._shards.get(shard_id)
            if view.recovery is not None and (held is None or held.view.recovery != view.recovery):
                if held is not None:
                    self._give_up(self._shards.pop(shard_id))
                self._note_dropped(shard_id)  # Wait one lease, so that the replaced primary has stopped.
            self._gone.remove(shard_id)
            shard = self._shards.get(shard_id)
            if shard is None:
                promised_from = self._dropped_at.pop(shard_id, self._started_at)
                shard = self._shards[shard_id] = Shard(view, self._path(shard_id), self._context, promised_from)
                self._spawn(self._open(shard), f"open shard {shard_id}")
            else:
                shard.assign(view)
        self._by_range = sorted(self._shards.values(), key=lambda shard: shard.view.lo)
        self._lows = [shard.view.lo for shard in self._by_range]
        if self._sweeping is None:
            self._sweeping = self._spawn(self._sweep(), "look for old stores")
            if self._settings.scrub_interval_s:
                cares = Scrub(
                    lambda: [shard.care for shard in self.shards],
                    self._settings.scrub_interval_s,
                    self._context.scrub_stats,
                    self._clock,
                )
                self._spawn(cares.run(), "scrub")
        self._hand_over.go_on(self.shards)
        self._on_changed()

    def foresee(self, epochs: Mapping[int, int]) -> None:
        """These shards have these epochs by an assignment that is not in force yet."""
        for shard_id, epoch in epochs.items():
            if (shard := self._shards.get(shard_id)) is not None:
                shard.feed(Foresee(epoch))

    def _wanted_peers(self, views: Iterable[ShardView]) -> dict[str, str]:
        """Workers that replicate a shard of this one: whoever becomes its primary needs the streams at once."""
        names: set[str] = set()
        for view in views:
            names.update(view.in_sync, view.joining)
        names.discard(self._node_id)
        return {name: self._addresses[name] for name in sorted(names) if self._addresses.get(name)}

    async def _open(self, shard: Shard) -> None:
        for other in (shard.view.shard_id, *shard.view.parents):
            if (closing := self._closing.get(other)) is not None:
                await asyncio.wait([closing])
        await self._retained.release(self._path(shard.shard_id))
        is_anew = shard.shard_id in self._damaged
        parents = shard.view.parents
        turns = [self._turns.setdefault(parent, asyncio.Lock()) for parent in parents]
        await shard.open([self._path(parent) for parent in parents], turns, is_anew=is_anew)
        if not shard.is_open:
            return  # Its parents' files are needed still, or go in their own time.
        self._damaged.discard(shard.shard_id)
        if (probe := self._probes.pop(shard.shard_id, None)) is not None:
            shard.feed(probe)
        for parent in shard.view.parents:
            children = [held for held in self._shards.values() if parent in held.view.parents]
            made = [child for child in children if child.is_open and child.view.role is not ReplicaRole.JOINING]
            if all(child.is_open for child in children):
                self._turns.pop(parent, None)
            if len(made) == (2 if len(shard.view.parents) == 1 else 1) and parent not in self._shards:
                await self._retained.delete_redundant(self._path(parent))

    def _give_up(self, shard: Shard) -> None:
        shard_id, view = shard.view.shard_id, shard.view
        self._note_dropped(shard_id)
        if shard.care.is_given_up:
            self._damaged.add(shard_id)
        self._gone.add(view.lo, view.hi, Elsewhere(shard_id, view.epoch, shard.primary))
        # Unless children are made of it, a checkpoint would write and sync megabytes that are deleted next.
        closing = asyncio.create_task(shard.close(checkpoints=view.is_sealed), name=f"close shard {shard_id}")
        self._closing[shard_id] = closing
        closing.add_done_callback(lambda _: self._closing.pop(shard_id, None))

    def _note_dropped(self, shard_id: int) -> None:
        now, times = self._clock.monotonic(), self._context.times
        # Shard ids are never used again, so most of these are never asked for.
        over_at = now - times.replica_lease_s * times.lease_margin
        self._dropped_at = {id: at for id, at in self._dropped_at.items() if at > over_at} | {shard_id: now}

    def _is_in_use(self, path: Path) -> bool:
        """Return True if a shard has this store open, or is about to build its own from it."""
        shard_id = int(path.stem)
        if path.parent == self._directory and (shard_id in self._shards or shard_id in self._closing):
            return True
        name = path.relative_to(self._directory).as_posix()
        opening = (shard.view for shard in self._shards.values() if shard.is_opening)
        return any(shard_id in view.parents or (view.recovery and name in view.recovery.paths) for view in opening)

    def apply_copy_decisions(self, decisions: session_pb2.CopyDecisions) -> None:
        """Delete or set aside retained copies in the background, as the leader has decided."""
        self._spawn(self._retained.apply(decisions), "delete or set aside retained copies")

    async def _sweep(self) -> None:
        """Set aside the stores that restored masters do not know, and remove temporary files left by a crash."""
        names = await in_thread(lambda: {path.name for path in self._directory.glob(f"*{SUFFIX}*")})
        # A write-ahead log without its database may belong to a store that was being set aside.
        endings = (SUFFIX, f"{SUFFIX}-new", f"{SUFFIX}-old")
        stems = {name.partition(".")[0] for name in names if name.endswith(endings)}
        unnamed = sorted({int(stem) for stem in stems if stem.isdecimal()} - self._shards.keys() - self._closing.keys())
        parents = {parent for held in self._shards.values() for parent in held.view.parents}
        if self._aside is not None:
            unknown = [id for id in unnamed if id not in parents and self._path(id).name in names]
            work = in_thread(set_all_aside, [self._path(id) for id in unknown], self._aside)
            moving = asyncio.create_task(work, name="set aside")
            # Whoever opens one of them waits for that, as for one that is being closed.
            self._closing |= dict.fromkeys(unknown, moving)
            moving.add_done_callback(self._on_task_done)
            moving.add_done_callback(lambda _: [self._closing.pop(shard_id, None) for shard_id in unknown])
            await asyncio.wait([moving])
        for path in map(self._path, unnamed):
            if not await in_thread(path.exists) and path.name not in names:
                await self._retained.delete_redundant(path)

    def _path(self, shard_id: int) -> Path:
        return self._directory / f"{shard_id}{SUFFIX}"

    # Peers

    def on_connected(self, node_id: str) -> None:
        """A stream that this worker opened is there. Every shard hears of it: its next assignment may name the peer."""
        for shard in list(self._shards.values()):
            shard.feed(PeerConnected(node_id))

    def on_lost(self, node_id: str) -> None:
        """It has ended."""
        for shard in list(self._shards.values()):
            shard.feed(PeerLost(node_id))

    def on_message(self, node_id: str, message: replication_pb2.ShardMessage, is_answer: bool) -> None:
        """A peer said something about a shard."""
        shard = self._shards.get(message.shard_id)
        if shard is not None and shard.is_open:
            shard.feed(PeerMessage(node_id, message, is_answer))
        elif not is_answer:
            if message.WhichOneof("message") == "probe" and len(self._probes) < PROBES_MAX:
                self._probes[message.shard_id] = PeerMessage(node_id, message, is_answer)
            is_opening = shard is not None and shard.is_opening
            has = "is about to open its store" if is_opening else "has no store"
            refusal = replication_pb2.Refuse(reason=f"worker {self._node_id} {has} of it", is_opening=is_opening)
            answer = replication_pb2.ShardMessage(shard_id=message.shard_id, epoch=message.epoch, refuse=refusal)
            self._send(node_id, answer, True)

    def _send(self, node_id: str, message: replication_pb2.ShardMessage, is_answer: bool) -> None:
        if self._replication is not None:
            self._replication.send(node_id, message, is_answer=is_answer)

    def _place(self, node_id: str) -> Endpoint:
        return Endpoint(node_id, self._addresses.get(node_id, ""))

    # The services

    def locate(self, key_hash: int) -> HostedShard | Elsewhere:
        """The shard whose range has the hash, as the assignment in force has it."""
        place = bisect_right(self._lows, key_hash) - 1
        if place >= 0 and key_hash < (shard := self._by_range[place]).view.hi:
            return shard
        return self._gone.locate(key_hash)

    def changed(self) -> Awaitable[None]:
        """Ends at the next change of any shard."""
        if self._change is None:
            self._change = asyncio.get_running_loop().create_future()
        return asyncio.shield(self._change)

    def _on_changed(self) -> None:
        change, self._change = self._change, None
        if change is not None and not change.done():
            change.set_result(None)

    # What others may ask

    @property
    def shards(self) -> tuple[Shard, ...]:
        """The shards, sorted by id."""
        return tuple(self._shards[shard_id] for shard_id in sorted(self._shards))

    def reports(self) -> tuple[session_pb2.ReplicaReport, ...]:
        """The latest report of every shard; what a new session is told."""
        return tuple(shard.last_report for shard in self.shards if shard.last_report is not None)

    @property
    def handoffs(self) -> HandoffTimes:
        """For how long nobody served what was handed to other workers."""
        return self._context.handoffs

    @property
    def scrub_stats(self) -> ScrubStats:
        """What the scrub has done."""
        return self._context.scrub_stats

    @property
    def scrub_age_s(self) -> float:
        """Seconds since its last round ended, or since the start."""
        ended_at = self._context.scrub_stats.round_ended_at
        return self._clock.monotonic() - (self._started_at if ended_at is None else ended_at)

    async def figures(self) -> session_pb2.ShardStatsReport:
        """Return the sizes of the shards that this worker is primary of, and its copies that follow no primary."""
        figures = [await shard.figures() for shard in self.shards if shard.is_primary]
        copies = await self._retained.scan() if self._sweeping is not None and self._sweeping.done() else []
        copies += filter(None, (shard.idle_copy() for shard in self.shards))
        return session_pb2.ShardStatsReport(shards=[figure for figure in figures if figure is not None], copies=copies)

    # Life

    def _spawn(self, coroutine: Coroutine[object, object, None], name: str) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.error("task %r failed", task.get_name(), exc_info=error)

    async def hand_over(self, within_s: float) -> None:
        """Before a clean stop: what this worker is primary of stops, so that others take over without a wait."""
        await self._hand_over.run(self.shards, within_s)

    async def close(self) -> None:
        """Closes every store; what was not acknowledged stays unknown to its callers."""
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        shards, self._shards = list(self._shards.values()), {}
        await asyncio.gather(*(shard.close() for shard in shards), *self._closing.values(), return_exceptions=True)
        self._on_changed()
        for pool in (self._openings_pool, self._copies_pool, self._pool):
            await in_thread(pool.shutdown)
