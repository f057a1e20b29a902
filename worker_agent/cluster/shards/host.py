"""Host a worker's shards: open and close them as assignments change, and deliver their peers' messages.

    current assignment --> follow() --> one Shard each: replica state machine + store + timer
    peers (replication/transport.py) <--> replicas --> reports to the leader
    requests (state/core.py) --> locate, submit, barrier, reader

Everything except the stores runs on the event loop. Store operations run in order per shard, and share one
commit loop. When one fails, the rest of its queue is dropped, and the replica decides what to retry.

Ordering rules:
1. Unassigned shards are closed before new ones are opened. Children are built from their parents' files one at a time,
   because that needs exclusive access. A parent's files are deleted once the children built from them here cover its
   whole range.
2. Any other copy is deleted only when the leader allows it (retained.py), at least `delete_delay_s` after it was
   unassigned, so that a returning replica can catch up from it. Restored masters know nothing of splits and moves after
   their backup, so the copies that they do not assign are set aside for an operator.
3. A missing or corrupt store is recreated only for a joining replica or an uninitialized shard. An in-sync replica
   reports LOST instead, so that it never counts as holding data that it lacks. Other failures, such as a full disk, are
   retried.
"""

from __future__ import annotations

import asyncio
import logging
import math
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path

from coordinator.api.v1 import replication_pb2, session_pb2
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import Clock, Monotonic
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.shielding import shield
from coordinator.common.runtime.threads import in_thread
from worker_agent.cluster.replication.idle import IdleShards
from worker_agent.cluster.replication.interface import (
    PeerConnected,
    PeerLost,
    PeerMessage,
    PrepareEpoch,
    ReplicaRole,
    ReplicaSettings,
    ShardView,
    Transport,
)
from worker_agent.cluster.replication.replica import Replica
from worker_agent.cluster.shards.context import ShardContext
from worker_agent.cluster.shards.handoff_times import HandoffTimes
from worker_agent.cluster.shards.opening import OPEN_RETRY_S_MAX
from worker_agent.cluster.shards.redirects import Redirects
from worker_agent.cluster.shards.retained import RetainedCopies
from worker_agent.cluster.shards.scrub import Scrub
from worker_agent.cluster.shards.scrub_stats import ScrubStats
from worker_agent.cluster.shards.shard import LocalShard
from worker_agent.cluster.shards.shutdown import ShutdownHandoff
from worker_agent.cluster.state.interface import Elsewhere, HostedShard, NodeAddress
from worker_agent.cluster.storage.commit_loop import CommitLoop
from worker_agent.cluster.storage.files import SUFFIX, prepare_set_aside_directory, set_all_aside, store_path
from worker_agent.cluster.storage.store import StoreSettings

CROWDED_SHARDS = 128
PROBES_MAX = 65_536
"""Maximum number of probes buffered for shards that are not open yet."""

_log = logging.getLogger(__name__)


class Shards:
    """All shards of one worker."""

    def __init__(
        self,
        node_id: str,
        directory: Path,
        clock: Clock,
        settings: StateSettings,
        replica_settings: ReplicaSettings,
        has_session_lease: Callable[[Monotonic], bool],
        report: Callable[[session_pb2.ReplicaReport], None],
        on_serving: Callable[[HostedShard, bool], None] = lambda shard, is_serving: None,
        on_successor: Callable[[str], None] = lambda address: None,
        restored_cluster_id: str = "",
        commits: CommitLoop | None = None,
        slowdown: Callable[[], float] = lambda: 1,
        on_repaired: Callable[[HostedShard], None] = lambda shard: None,
    ) -> None:
        """Create a host with no shards.

        `on_successor` receives the address of each worker that may take over one of this worker's primaries.
        `restored_cluster_id` is set when this worker joins a restored cluster for the first time.
        `commits` replaces the default commit loop of `directory` and its threads. The host closes it.
        """
        self._node_id = node_id
        self._clock = clock
        self._dropped_at: dict[int, Monotonic] = {}
        """When each shard was dropped. A lease that its replica granted may still be valid."""
        self._started_at = clock.monotonic()
        self._on_successor = on_successor
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self._settings = settings
        self._shards: dict[int, LocalShard] = {}
        self._by_range: list[LocalShard] = []
        self._lows: list[int] = []
        self._closing: dict[int, asyncio.Task[None]] = {}
        self._parent_locks: dict[int, asyncio.Lock] = {}
        """Locks by parent shard ID, each held while a split or merge builds a new store from that parent's store."""
        self.retained = RetainedCopies(node_id, directory, clock, settings.delete_delay_s, self._is_in_use)
        self._renewing: asyncio.Task[None] | None = None
        self._sweeping: asyncio.Task[None] | None = None
        self.disk_levels: dict[str, int] = {}
        """The disk level, LOW or FULL (state/space.py), of each worker that is short of space, including this one."""
        self._redirects = Redirects()
        self._addresses: dict[str, str] = {}
        self._corrupt: set[int] = set()
        """Shards abandoned as corrupt. Their files must not be reused."""
        self._tasks = BackgroundTasks(_log_failure)
        self.commits = commits or CommitLoop(directory)
        self._change: asyncio.Future[None] | None = None
        self._set_aside_directory = prepare_set_aside_directory(directory, restored_cluster_id)
        self._probes: dict[int, PeerMessage] = {}
        """The latest probe for each shard that is not open, to be answered when it opens."""
        self._replication: Transport | None = None
        self._context = ShardContext(
            node_id=node_id,
            commits=self.commits,
            clock=clock,
            store_settings=StoreSettings(),
            replica_settings=replica_settings,
            has_session_lease=has_session_lease,
            report=report,
            send=self._send,
            connected_peers=lambda: self._replication.open_peers() if self._replication is not None else (),
            endpoint=self._endpoint,
            on_changed=self._on_changed,
            changed=self.changed,
            on_serving=on_serving,
            on_repaired=on_repaired,
            idle=IdleShards(replica_settings, self._find_replica, self._advance, self._send),
            slowdown=slowdown,
        )
        self._shutdown_handoff = ShutdownHandoff(self._context)

    def attach(self, replication: Transport) -> None:
        """Set the transport used to reach other workers."""
        self._replication = replication

    # Assignments

    def follow(self, views: Iterable[ShardView], peers: Mapping[str, str], copy_bytes_per_s: int) -> None:
        """Apply an assignment: open, update and close shards. `peers` maps worker IDs to addresses."""
        now_s = asyncio.get_running_loop().time()
        self._context.copy_rate.set_rate(now_s, copy_bytes_per_s or math.inf, burst=copy_bytes_per_s)  # 0 is no limit.
        wanted = {view.shard_id: view for view in views}
        self._context.is_crowded = len(wanted) > CROWDED_SHARDS
        # Drop shards before updating addresses: only the previous assignment may have their primaries' addresses.
        for shard_id in [held for held in self._shards if held not in wanted]:
            self._drop(self._shards.pop(shard_id))
        self._addresses = dict(peers)
        if self._replication is not None:
            self._replication.follow(self._wanted_peers(wanted.values()))
        primaries = [view for view in wanted.values() if view.role is ReplicaRole.PRIMARY]
        for successor in {node_id for view in primaries for node_id in (*view.joining, view.handoff_to)}:
            if address := self._addresses.get(successor):
                self._on_successor(address)
        for shard_id, view in wanted.items():
            held = self._shards.get(shard_id)
            if view.recovery is not None and (held is None or held.view.recovery != view.recovery):
                if held is not None:
                    self._drop(self._shards.pop(shard_id))
                self._note_dropped(shard_id)  # Wait one lease, so that the replaced primary has stopped.
            self._redirects.remove(shard_id)
            shard = self._shards.get(shard_id)
            if shard is None:
                promised_from = self._dropped_at.pop(shard_id, self._started_at)
                shard = self._shards[shard_id] = LocalShard(view, self._path(shard_id), self._context, promised_from)
                self._tasks.spawn(self._open(shard), f"open shard {shard_id}")
            else:
                shard.assign(view)
        self._by_range = sorted(self._shards.values(), key=lambda shard: shard.view.lo)
        self._lows = [shard.view.lo for shard in self._by_range]
        if self._sweeping is None:
            self._sweeping = self._tasks.spawn(self._sweep(), "sweep old stores")
        if self._shards and self._renewing is None:  # A stateless worker never needs these timers.
            self._renewing = self._tasks.spawn(self._renew_leases(), "renew leases")
            if self._settings.scrub_interval_s:
                scrub = Scrub(
                    lambda: [shard.integrity for shard in self.shards],
                    self._settings.scrub_interval_s,
                    self._context.scrub_stats,
                    self._clock,
                )
                self._tasks.spawn(scrub.run(), "scrub")
        self._shutdown_handoff.on_assignment(self.shards)
        self._on_changed()

    def prepare_epochs(self, epochs: Mapping[int, int]) -> None:
        """Persist the epochs, by shard ID, of an assignment that is not in effect yet."""
        for shard_id, epoch in epochs.items():
            if (shard := self._shards.get(shard_id)) is not None:
                shard.feed(PrepareEpoch(epoch))

    def _wanted_peers(self, views: Iterable[ShardView]) -> dict[str, str]:
        """Return the addresses of all peer replicas. Secondaries connect too, to be ready for promotion."""
        names: set[str] = set()
        for view in views:
            names.update(view.in_sync, view.joining)
        names.discard(self._node_id)
        return {name: self._addresses[name] for name in sorted(names) if self._addresses.get(name)}

    async def _open(self, shard: LocalShard) -> None:
        for other in (shard.view.shard_id, *shard.view.parents):
            if (closing := self._closing.get(other)) is not None:
                await asyncio.wait([closing])
        await self.retained.release(self._path(shard.shard_id))
        replace_existing = shard.shard_id in self._corrupt
        parents = shard.view.parents
        parent_locks = [self._parent_locks.setdefault(parent, asyncio.Lock()) for parent in parents]
        await shard.open([self._path(parent) for parent in parents], parent_locks, replace_existing=replace_existing)
        if not shard.is_open:
            return  # Keep the parents' files: they may still be needed.
        self._corrupt.discard(shard.shard_id)
        if (probe := self._probes.pop(shard.shard_id, None)) is not None:
            shard.feed(probe)
        for parent in shard.view.parents:
            children = [held for held in self._shards.values() if parent in held.view.parents]
            made = [child for child in children if child.is_open and child.view.role is not ReplicaRole.JOINING]
            if all(child.is_open for child in children):
                self._parent_locks.pop(parent, None)
            if len(made) == (2 if len(shard.view.parents) == 1 else 1) and parent not in self._shards:
                await self.retained.delete_redundant(self._path(parent))

    def _drop(self, shard: LocalShard) -> None:
        shard_id, view = shard.view.shard_id, shard.view
        self._note_dropped(shard_id)
        if shard.integrity.is_abandoned:
            self._corrupt.add(shard_id)
        self._redirects.add(view.lo, view.hi, Elsewhere(shard_id, view.epoch, shard.primary))
        # Checkpoint only before a split or merge. Otherwise it would sync megabytes that are about to be deleted.
        closing = asyncio.create_task(shard.close(checkpoints=view.is_sealed), name=f"close shard {shard_id}")
        self._closing[shard_id] = closing
        closing.add_done_callback(lambda _: self._closing.pop(shard_id, None))

    def _note_dropped(self, shard_id: int) -> None:
        now, replica_settings = self._clock.monotonic(), self._context.replica_settings
        # Prune expired entries: shard IDs are never reused, so most would never be looked up.
        expired_before = now - replica_settings.replica_lease_s * LEASE_MARGIN
        self._dropped_at = {id: at for id, at in self._dropped_at.items() if at > expired_before} | {shard_id: now}

    def _is_in_use(self, path: Path) -> bool:
        """Return True if a shard has this store open, or is about to build its own from it."""
        shard_id = int(path.stem)
        if path.parent == self.directory and (shard_id in self._shards or shard_id in self._closing):
            return True
        name = path.relative_to(self.directory).as_posix()
        opening = (shard.view for shard in self._shards.values() if shard.is_opening)
        return any(shard_id in view.parents or (view.recovery and name in view.recovery.paths) for view in opening)

    def apply_copy_decisions(self, decisions: session_pb2.CopyDecisions) -> None:
        """Delete or set aside retained copies in the background, as the leader has decided."""
        self._tasks.spawn(self.retained.apply(decisions), "delete or set aside retained copies")

    async def _recover(self) -> None:
        """Wait until the commit log is reapplied. Until then, stores must not be inspected or moved."""
        while True:
            try:
                return await self.commits.recover(self._context.store_settings)
            except OSError as error:
                _log.error("cannot reapply the commit log, retrying in %g s: %s", OPEN_RETRY_S_MAX, error)
                await asyncio.sleep(OPEN_RETRY_S_MAX)

    async def _sweep(self) -> None:
        """Set aside the stores that restored masters do not know, and remove temporary files left by a crash."""
        await self._recover()
        names = await in_thread(lambda: {path.name for path in self.directory.glob(f"*{SUFFIX}*")})
        # A write-ahead log without its database may belong to a store that was being set aside.
        endings = (SUFFIX, f"{SUFFIX}-new", f"{SUFFIX}-old")
        stems = {name.partition(".")[0] for name in names if name.endswith(endings)}
        unassigned = sorted(
            {int(stem) for stem in stems if stem.isdecimal()} - self._shards.keys() - self._closing.keys()
        )
        parents = {parent for held in self._shards.values() for parent in held.view.parents}
        if self._set_aside_directory is not None:
            unknown = [id for id in unassigned if id not in parents and self._path(id).name in names]
            work = in_thread(set_all_aside, [self._path(id) for id in unknown], self._set_aside_directory)
            moving = BackgroundTasks(_log_failure).spawn(work, "set aside")  # `close` must not cancel it.
            # Treat these shards as closing, so that opening one waits for the move.
            self._closing |= dict.fromkeys(unknown, moving)
            moving.add_done_callback(lambda _: [self._closing.pop(shard_id, None) for shard_id in unknown])
            await asyncio.wait([moving])
        for path in map(self._path, unassigned):
            if not await in_thread(path.exists) and path.name not in names:
                await self.retained.delete_redundant(path)

    def _path(self, shard_id: int) -> Path:
        return store_path(self.directory, shard_id)

    # Peers

    def on_connected(self, node_id: str) -> None:
        """Tell all shards about a new outgoing stream, since any shard's next assignment may include the peer."""
        self._context.idle.on_connected(node_id)
        for shard in list(self._shards.values()):
            shard.feed(PeerConnected(node_id))

    def on_lost(self, node_id: str) -> None:
        """Tell all shards that an outgoing stream has closed."""
        for shard in list(self._shards.values()):
            shard.feed(PeerLost(node_id))

    def on_message(self, node_id: str, message: replication_pb2.ShardMessage, is_response: bool) -> None:
        """Deliver a peer's message to its shard, or refuse it if the shard is not open."""
        shard = self._shards.get(message.shard_id)
        if shard is not None and shard.is_open:
            shard.take(PeerMessage(node_id, message, is_response))
        elif message.HasField("disk_level"):
            self._set_disk_level(node_id, message.disk_level)
        elif not message.shard_id:
            self._context.idle.on_message(self._clock.monotonic(), node_id, message, is_response)
        elif not is_response:
            if message.WhichOneof("message") == "probe" and len(self._probes) < PROBES_MAX:
                self._probes[message.shard_id] = PeerMessage(node_id, message, is_response)
            is_opening = shard is not None and shard.is_opening
            status = "is still opening its store" if is_opening else "has no store"
            refusal = replication_pb2.Refuse(
                reason=f"worker {self._node_id} {status} for this shard", is_opening=is_opening
            )
            answer = replication_pb2.ShardMessage(shard_id=message.shard_id, epoch=message.epoch, refuse=refusal)
            self._send(node_id, answer, True)

    def announce_disk_level(self, level: int) -> None:
        """Tell the primaries, here and on the peers, how full this worker's disk is."""
        self._set_disk_level(self._node_id, level)
        for node_id in self._context.connected_peers():
            self._send(node_id, replication_pb2.ShardMessage(disk_level=level), False)

    def _set_disk_level(self, node_id: str, level: int) -> None:
        self.disk_levels[node_id] = level
        if not level:
            del self.disk_levels[node_id]

    async def _renew_leases(self) -> None:
        while True:
            await asyncio.sleep(self._context.replica_settings.tick_s)
            self._context.idle.renew(self._clock.monotonic())

    def _find_replica(self, shard_id: int) -> Replica | None:
        shard = self._shards.get(shard_id)
        return None if shard is None else shard.replica

    def _advance(self, shard_id: int) -> None:
        self._shards[shard_id].advance()

    def _send(self, node_id: str, message: replication_pb2.ShardMessage, is_response: bool) -> None:
        if self._replication is not None:
            self._replication.send(node_id, message, is_response=is_response)

    def _endpoint(self, node_id: str) -> NodeAddress:
        return NodeAddress(node_id, self._addresses.get(node_id, ""))

    # ShardHost

    def locate(self, key_hash: int) -> HostedShard | Elsewhere:
        """Find the shard whose range contains the hash in the current assignment."""
        index = bisect_right(self._lows, key_hash) - 1
        if index >= 0 and key_hash < (shard := self._by_range[index]).view.hi:
            return shard
        return self._redirects.locate(key_hash)

    def changed(self) -> Awaitable[None]:
        """Wait for the next change of any shard."""
        if self._change is None:
            self._change = asyncio.get_running_loop().create_future()
        return shield(self._change)

    def _on_changed(self) -> None:
        change, self._change = self._change, None
        if change is not None and not change.done():
            change.set_result(None)

    # Status

    @property
    def shards(self) -> tuple[LocalShard, ...]:
        """The shards, sorted by id."""
        return tuple(map(self._shards.__getitem__, sorted(self._shards)))

    @property
    def is_swept(self) -> bool:
        """Whether the startup cleanup of the store directory (`_sweep`) has ended, so unused stores may be opened."""
        return self._sweeping is not None and self._sweeping.done()

    def reports(self) -> tuple[session_pb2.ReplicaReport, ...]:
        """Return every shard's latest report, to resend in a new session."""
        return tuple(shard.last_report for shard in self.shards if shard.last_report is not None)

    @property
    def handoffs(self) -> HandoffTimes:
        """Durations of the handoffs from this worker."""
        return self._context.handoffs

    @property
    def scrub_stats(self) -> ScrubStats:
        """Scrub and corruption counters."""
        return self._context.scrub_stats

    @property
    def scrub_age_s(self) -> float:
        """Seconds since the last scrub round finished, or since startup."""
        ended_at = self._context.scrub_stats.round_ended_at
        return self._clock.monotonic() - (self._started_at if ended_at is None else ended_at)

    async def stats(self) -> session_pb2.ShardStatsReport:
        """Build the stats report for the leader: the sizes of this worker's primary shards, and its idle stores.

        A store is idle if it is no longer assigned here, or has had no serving primary for two lease periods.
        """
        stats = [await shard.stats() for shard in self.shards if shard.is_primary]
        copies = await self.retained.scan(self._shards) if self.is_swept else []
        copies += filter(None, (shard.idle_copy() for shard in self.shards))
        return session_pb2.ShardStatsReport(shards=[entry for entry in stats if entry is not None], copies=copies)

    # Lifecycle

    async def hand_off(self, within_s: float) -> None:
        """Stop all primaries before a graceful shutdown, so that their successors need not wait for leases."""
        await self._shutdown_handoff.run(self.shards, within_s)

    async def close(self) -> None:
        """Close all stores. Unacknowledged requests fail with OutcomeUnknown."""
        await self._tasks.close()
        shards, self._shards = list(self._shards.values()), {}
        await asyncio.gather(*(shard.close() for shard in shards), *self._closing.values(), return_exceptions=True)
        self._on_changed()
        await self.commits.close()


def _log_failure(name: str, error: BaseException) -> None:
    _log.error("task %r failed", name, exc_info=error)
