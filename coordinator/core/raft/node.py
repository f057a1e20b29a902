"""RaftNode: the interface between Raft and the rest of a master. Runs on one event loop.

    peers --frames--> PeerTransport --messages--> Consensus (PySyncObj) --entries--> machine
    callers --propose--> Proposals --payload--> Consensus
    RaftNode --step--> Consensus, after each of these and on a timer

At most one step is scheduled per loop iteration, so the frames and proposals of an iteration share one append.
Listeners run on the loop after the step and see up-to-date state. Only snapshot I/O uses another thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from coordinator.api.v1 import command_pb2
from coordinator.common.config.settings import MasterSettings, RaftSettings
from coordinator.common.model import Clock, Member, Members
from coordinator.common.model.errors import ConfigError, MasterRemoved, NotLeader
from coordinator.common.model.slowness import Lateness
from coordinator.common.tls.credentials import Credentials
from coordinator.core.machine.state import State, Transition
from coordinator.core.raft.interface import Listeners, Machine, PeerProgress, RaftStatus
from coordinator.core.raft.protocol.batching import LINGER_S
from coordinator.core.raft.protocol.consensus import Consensus
from coordinator.core.raft.protocol.engine import now_s
from coordinator.core.raft.protocol.leader_transfer import transfer_leadership
from coordinator.core.raft.protocol.proposals import Proposals
from coordinator.core.raft.protocol.voter_identity import VoterIdentity
from coordinator.core.raft.stats import RaftStats
from coordinator.core.raft.storage.files import DiskFailed
from coordinator.core.raft.storage.identity import DiskIdentity
from coordinator.core.raft.storage.log import RaftLog
from coordinator.core.raft.storage.snapshot import SnapshotStore
from coordinator.core.raft.transport.address import parse_address
from coordinator.core.raft.transport.peers import PeerTransport

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Components:
    """The parts of a running node. They stay open until the consensus is closed and the executor is shut down."""

    executor: Executor
    """Runs snapshot I/O, one operation at a time."""
    raft_log: RaftLog
    voter_identity: VoterIdentity
    consensus: Consensus


def _executor(name: str) -> Executor:
    return ThreadPoolExecutor(1, thread_name_prefix=name)


@dataclass(frozen=True, slots=True)
class Factories:
    """Constructors of a node's components. The simulator substitutes its own disks, threads and faulty variants."""

    executor: Callable[[str], Executor] = _executor
    """Creates the executor for snapshot I/O, given the name prefix of its thread."""
    identity: Callable[[Path], DiskIdentity] = DiskIdentity
    snapshots: Callable[..., SnapshotStore] = SnapshotStore
    raft_log: Callable[[Path, str], RaftLog] = RaftLog
    consensus: Callable[..., Consensus] = Consensus


class RaftNode:
    """One master's replica of the state machine.

    After `start`, watch `fatal`. If it fails (CorruptData, ApplyFailed, DiskFailed), the node has already stopped and
    the daemon must exit with the exception's message.
    """

    def __init__(
        self,
        *,
        self_id: str,
        masters: tuple[MasterSettings, ...],
        cluster_name: str,
        directory: Path,
        settings: RaftSettings,
        clock: Clock,
        machine: Machine | None = None,
        rng: random.Random | None = None,
        credentials: Credentials | None = None,
        factories: Factories | None = None,
        masters_changed: bool = False,
    ) -> None:
        """Validate the settings and load the certificate, without opening the log or any socket.

        Without `credentials`, peer traffic is plaintext. Raises ConfigError for invalid settings.
        """
        addresses = {master.id: parse_address(master.id, master.peer_address) for master in masters}
        if self_id not in addresses:
            raise ConfigError([f"master {self_id!r} is not among the masters {', '.join(sorted(addresses))}"])
        own = addresses.pop(self_id)
        if bind := next(master.peer_bind for master in masters if master.id == self_id):
            own = parse_address(self_id, bind)
        self.self_id = self_id
        self._configured = masters
        self._masters_changed = masters_changed
        self._cluster_name = cluster_name
        self._directory = directory
        self._settings = settings
        self._clock = clock
        self._machine = machine or Machine()
        self._rng = rng or random.Random()
        self._factories = factories or Factories()
        # Links time out after two election timeouts. If the silent peer was the leader, an election has begun by then.
        self._transport = PeerTransport(
            own,
            tuple(addresses.values()),
            cluster_name,
            2 * settings.election_timeout_s_max,
            credentials=credentials,
        )
        self._consensus: Consensus | None = None
        self._last_state = State()
        self._components: Components | None = None
        self._loop: asyncio.AbstractEventLoop
        self._fatal: asyncio.Future[None]
        self._timer: asyncio.TimerHandle | None = None
        self._tick_at_s = 0.0
        self._status: tuple[bool, bool, str | None] = (False, False, None)
        self.status_changed = asyncio.Event()
        """Set when `is_ready`, `is_leader` or `leader_id` changes. Its one reader clears it."""
        self._closing: asyncio.Task[None] | None = None
        self._is_step_scheduled = False
        self._is_batching = False
        self._proposals = Proposals(self_id, self._proposed)
        self._leadership_lost = asyncio.Event()
        self._leader_term: int | None = None
        self._listeners = Listeners()

    # Lifecycle

    async def start(self) -> None:
        """Bind the peer port, load the data directory and connect to the peers.

        Raises:
            ConfigError: The port is unavailable, or the directory belongs to a different set of masters.
            CorruptData: The stored data is corrupt.
            DiskFailed: The directory cannot be read or written.
        """
        self._loop = asyncio.get_running_loop()
        self._fatal = self._loop.create_future()
        # Suppress asyncio's "exception was never retrieved" warning.
        self._fatal.add_done_callback(lambda fatal: fatal.cancelled() or fatal.exception())
        # Bind first, so that a second daemon on the same directory fails before it touches a file.
        await self._transport.bind()
        try:
            self._load()
        except OSError as error:
            await self.stop()
            raise DiskFailed(self._directory, error) from None
        except BaseException:
            await self.stop()
            raise
        self._transport.on_activity = self._schedule_step
        self._transport.on_failure = self._fail
        await self._transport.open()
        self._tick()

    def _load(self) -> None:
        """Open the data directory and build the components."""
        directory, machine = self._directory, self._machine
        directory.mkdir(parents=True, exist_ok=True)
        identity = self._factories.identity(directory)
        identity.set_masters([self.self_id, *self._transport.nodes], have_changed=self._masters_changed)
        executor = self._factories.executor(f"snapshot-{self.self_id}")
        snapshots = self._factories.snapshots(directory, executor, machine.encode, machine.decode)
        snapshots.on_written = self._wake_from_thread
        voter_identity = VoterIdentity(self._transport, identity, machine, self._settings)
        raft_log = self._factories.raft_log(directory, f"{self._cluster_name}/{self.self_id}")
        try:
            consensus = self._factories.consensus(
                transport=self._transport,
                raft_log=raft_log,
                snapshots=snapshots,
                apply=machine.apply,
                settings=self._settings,
                wall_ms=self._clock.wall_ms,
                rng=self._rng,
                membership=voter_identity.membership,
            )
            voter_identity.attach(consensus)
        except BaseException:
            raft_log.close()
            raise
        self._components = Components(executor, raft_log, voter_identity, consensus)
        self._consensus = self._proposals.consensus = consensus

    async def stop(self) -> None:
        """Shut down without notifying peers. Pending proposals fail with OutcomeUnknown. Idempotent."""
        components = self._components
        if self._consensus and components:
            # Best effort: store the log's last index, so that a restart detects data lost while the master was down.
            with contextlib.suppress(OSError):
                components.raft_log.mark()
        self._halt()
        await self._transport.close()
        if self._closing:
            await self._closing
        await self._proposals.close()
        if components:
            # Wait for a snapshot in progress, because the next process may write to the same file.
            await asyncio.to_thread(components.executor.shutdown, cancel_futures=True)

    def _halt(self) -> None:
        """Stop participating in Raft immediately."""
        consensus, self._consensus = self._consensus, None
        if self._timer:
            self._timer.cancel()
        self._set_leadership(None)
        self.status_changed.set()
        self._proposals.halt()
        if consensus:
            consensus.close()

    def _fail(self, error: Exception) -> None:
        if isinstance(error, OSError):
            error = DiskFailed(self._directory, error)
        if not self._fatal.done():
            level = logging.INFO if isinstance(error, MasterRemoved) else logging.CRITICAL
            log.log(level, "%s: Raft node stopped: %s", self.self_id, error)
            self._fatal.set_exception(error)
            self._halt()
            self._closing = self._loop.create_task(self._transport.close())

    # Reading

    @property
    def state(self) -> State:
        """The locally applied state. Empty before `start`."""
        return self._consensus.state if self._consensus else self._last_state

    @property
    def members(self) -> Members:
        """The latest list of masters in the local log, which may not be committed yet."""
        members = self._consensus.voters.members if self._consensus else ()
        ids = [each.id for each in members]
        if ids and ids != [self.self_id]:  # A sole master may have moved, so its configuration is used.
            return members
        return tuple(
            Member(each.id, each.grpc_address, each.peer_address, each.http_address)
            for each in self._configured
            if self._components is None or each.id in (ids or self._components.voter_identity.identity.masters)
        )

    @property
    def is_leader(self) -> bool:
        """Whether this master believes it is the leader and has applied all entries from earlier terms."""
        return self._leader_term is not None

    @property
    def has_lease(self) -> bool:
        """Whether this master holds the leader lease, which guarantees that there is no other leader."""
        return self._consensus is not None and self._consensus.has_lease

    @property
    def leader_id(self) -> str | None:
        """The current leader, or None if it is unknown or unreachable."""
        return self._consensus.leader_id if self._consensus else None

    @property
    def term(self) -> int:
        """The Raft term."""
        return self._consensus.term if self._consensus else 0

    @property
    def is_ready(self) -> bool:
        """Whether a leader is known and this master has caught up with a leader's commit index at least once."""
        consensus = self._consensus
        return consensus is not None and consensus.leader_id is not None and consensus.has_caught_up

    @property
    def missing_initial_peers(self) -> list[str]:
        """Masters that must still connect before a new cluster can bootstrap. Empty after bootstrap."""
        if self._components is None or self._consensus is None or self._consensus.has_history:
            return []
        return sorted(set(self._transport.nodes) - set(self._transport.connected_ids))

    @property
    def fatal(self) -> asyncio.Future[None]:
        """A future that fails when this master must exit. Created by `start`; never succeeds."""
        return self._fatal

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that owns the data directory, or "" if not yet known."""
        return self._components.voter_identity.identity.cluster_id if self._components else ""

    @property
    def lateness(self) -> Lateness:
        """The tracker of how late this master's timers fire, which indicates an overloaded process or machine."""
        return self._consensus.adaptive_timeout.lateness if self._consensus else Lateness()

    def sync_s(self) -> float:
        """Return the total time that the event loop has spent syncing the log."""
        return self._components.raft_log.syncs.sum_s if self._components else 0.0

    def recent_sync_ms(self) -> float:
        """Return the median duration of the log's latest syncs, or 0 if there were too few."""
        return self._components.raft_log.recent_syncs.median_ms(time.perf_counter()) if self._components else 0.0

    def peer_progress(self, id: str) -> PeerProgress | None:
        """Return the leader's view of a peer, or None if the peer is disconnected."""
        return self._components.voter_identity.peer_progress(id) if self._components else None

    def status(self) -> RaftStatus:
        """Return the current Raft status."""
        consensus, components = self._consensus, self._components
        if consensus is None or components is None:
            return RaftStatus("stopped", None, 0, 0, 0, 0, 0, ())
        return RaftStatus(
            role=consensus.role,
            leader_id=consensus.leader_id,
            term=consensus.term,
            commit_index=consensus.commit_index,
            applied_index=consensus.applied_index,
            log_entries=len(components.raft_log),
            log_bytes=components.raft_log.size_bytes,
            connected_peers=self._transport.connected_ids,
        )

    def stats(self) -> RaftStats | None:
        """Return monitoring statistics, or None if the node is stopped."""
        consensus, transport, waiting = self._consensus, self._transport, self._proposals.in_flight
        return consensus.stats(transport.traffic, transport.queued_bytes, waiting) if consensus else None

    def on_transition(self, callback: Callable[[Transition], None]) -> None:
        """Register a callback that runs for each applied entry, in order, once `state` includes it.

        Installing a leader's snapshot produces one Transition with the new state and no changes, in place of the
        skipped entries. Exceptions from the callback are logged and ignored.
        """
        self._listeners.transition.append(callback)

    def on_leadership(self, callback: Callable[[bool, int], None]) -> None:
        """Register a callback that receives `(is_leader, term)` whenever `is_leader` changes."""
        self._listeners.leadership.append(callback)

    # Writing

    async def propose(
        self, command: command_pb2.Command, timeout_s: float | None = None, *, is_urgent: bool = False
    ) -> command_pb2.CommandResult:
        """Replicate a command through the current leader and return the result of applying it locally.

        Args:
            timeout_s: Defaults to `PROPOSE_TIMEOUT_S`.
            is_urgent: Skip the batching delay.

        Raises:
            InvalidRequest, Overloaded, NoLeader: The command was definitely not applied.
            OutcomeUnknown, TimedOut: The command may be applied.
        """
        return await self._proposals.propose(command, timeout_s, is_urgent=is_urgent)

    async def barrier(self, timeout_s: float | None = None) -> None:
        """Wait until `state` includes every write that any master acknowledged before this call.

        Costs one commit, shared by all callers that arrive while an earlier barrier is in flight. Raises the same
        errors as `propose`, but is always safe to retry.
        """
        await self._proposals.barrier(timeout_s)

    async def read_barrier(self, timeout_s: float | None = None) -> None:
        """Prepare a linearizable read. The caller must read `state` before its next `await`.

        Returns immediately on a leader that holds the lease; otherwise calls `barrier`.
        """
        if self._consensus is None or not self._consensus.may_read:
            await self.barrier(timeout_s)

    async def transfer_leadership(self, target_id: str | None) -> None:
        """Transfer leadership to `target_id`, or to the best follower, and wait until this master steps down.

        Raises NotLeader, Refused (the target is unknown or behind) or TimedOut (it did not take over).
        """
        consensus = self._consensus
        if consensus is None or not self.is_leader:
            raise NotLeader(f"master {self.self_id} is not the leader", leader_id=self.leader_id or "")
        await transfer_leadership(consensus, self._transport, target_id, self._settings, self._leadership_lost)

    # Stepping

    def _wake_from_thread(self) -> None:
        # The loop may be closed when a snapshot outlives its node.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._schedule_step)

    def _proposed(self) -> None:
        """Schedule a `Consensus.step` to append or forward a newly queued proposal.

        If the proposal is held back to fill a batch, set a timer instead, in case no commit triggers a step first.
        """
        if self._consensus is None or self._consensus.may_drain_queue():
            self._schedule_step()
        elif not self._is_batching:
            self._is_batching = True
            self._loop.call_later(LINGER_S, self._on_batch_timer)

    def _on_batch_timer(self) -> None:
        self._is_batching = False
        self._proposed()

    def _schedule_step(self) -> None:
        if not self._is_step_scheduled and self._consensus:
            self._is_step_scheduled = True
            self._loop.call_soon(self._step)

    def _tick(self) -> None:
        """Handle the periodic timer: check clock skew and peer connections, prune proposals and schedule a step.

        The timer fires often enough that elections and heartbeats are at most half a heartbeat interval late.
        """
        if self._consensus is None:
            return
        self.lateness.note(self._loop.time(), self._tick_at_s)
        self._set_timer(self._consensus.tick_delay_s)
        if line := self._consensus.elections.clock_guard.clocks.poll_status_change(now_s()):
            log.warning("%s: %s", self.self_id, line)
        self._transport.check(self._loop.time(), self._consensus.adaptive_timeout.slowdown(now_s()))
        self._proposals.prune()
        self._schedule_step()

    def _set_timer(self, delay_s: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer, self._tick_at_s = self._loop.call_later(delay_s, self._tick), self._loop.time() + delay_s

    def _step(self) -> None:
        self._is_step_scheduled = False
        consensus = self._consensus
        if consensus is None:
            return
        assert self._components is not None
        try:
            consensus.step()
            self._components.voter_identity.update()
        except Exception as error:
            # The step may be partly done, so it is not safe to continue.
            self._fail(error)
            return
        # Wake earlier if a follower has lost its leader or become leader. The margin is for clock resolution.
        if self._loop.time() + 1.5 * (delay_s := consensus.tick_delay_s) < self._tick_at_s:
            self._set_timer(delay_s)
        self._notify_listeners(consensus)
        if consensus.wants_step:
            self._schedule_step()

    def _notify_listeners(self, consensus: Consensus) -> None:
        self._last_state = consensus.state
        term = consensus.term if consensus.is_ready_leader else None
        if term != self._leader_term:
            # Report the loss of leadership before any entries from the new leader.
            self._set_leadership(None)
        for transition in consensus.take_transitions():
            self._listeners.applied(transition)
        if consensus.leader_id is None:
            self._proposals.leader_known.clear()
        else:
            self._proposals.leader_known.set()
        self._set_leadership(term)
        if (status := (self.is_ready, self.is_leader, self.leader_id)) != self._status:
            self._status = status
            self.status_changed.set()

    def _set_leadership(self, term: int | None) -> None:
        before, self._leader_term = self._leader_term, term
        if before == term:
            return
        if before is not None:
            self._leadership_lost.set()
            self._listeners.leadership_changed(False, before)
        if term is not None:
            self._leadership_lost.clear()
            log.info("%s: became leader in term %d", self.self_id, term)
            self._listeners.leadership_changed(True, term)
