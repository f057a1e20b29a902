"""The pure state machine of one shard replica, following PacificA (Lin et al., 2008).

- Commit. A record is committed once it is durable on the primary and on all required replicas. A replica is required
  before it can be promoted (streams.py), so every later primary has every acknowledged write.
- Log matching. An epoch's only primary creates each (sequence, epoch) once, and a secondary accepts a record only after
  a matching predecessor. Equal pairs therefore imply equal log prefixes, and all replicas apply the same committed
  records (secondary.py).
- Confirmed reads. A barrier passes once every required replica has answered a message that was sent after it began.
  The next primary is one of them, and would have refused. No clock is trusted, so a paused machine cannot pass it.
- Leases. A primary serves other reads only while it holds leases from all required replicas. A new primary waits for
  the lease that it granted to expire (primary.py), unless the old primary has announced that it stopped.
- Fencing. A replica rejects epochs below the highest that it has seen, and persists an epoch before revealing it
  (core.py). A primary stops as soon as it learns of a higher epoch.
- Reconfiguration without a pause. A primary keeps serving in the next epoch if it already requires all replicas of that
  epoch. No other primary can have served in between, because it would have needed this worker's ack.

    role       entered on
    Primary    assignment as primary in a new epoch, or a Handoff from the previous primary (handoff.py)
    Secondary  any other assignment, or a message or refusal with a higher epoch
    lost       a corrupt store or missing data; the replica follows no primary and reports LOST

`started_at` is the latest time at which this worker may have granted a lease unknown to this instance: process startup,
or when the shard's previous instance was dropped.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.errors import CoordinatorError, CorruptData, NotPrimary, OutcomeUnknown
from worker_agent.cluster.replication.core import LONG_AGO, Core, Protections
from worker_agent.cluster.replication.interface import (
    Assigned,
    Barrier,
    PeerConnected,
    PeerLost,
    PeerMessage,
    PrepareEpoch,
    Progress,
    ReplicaAction,
    ReplicaEvent,
    ReplicaRole,
    ReplicaSettings,
    ReplicaStep,
    ReportReplica,
    Settle,
    ShardView,
    Submit,
)
from worker_agent.cluster.replication.primary import Primary
from worker_agent.cluster.replication.progress import CopyProgress, Secondary
from worker_agent.cluster.replication.secondary import SecondaryRole
from worker_agent.cluster.storage.operations import (
    AppendRecords,
    ApplyLog,
    BeginCopy,
    Flushed,
    ReadChunk,
    ReadLog,
    StoreDone,
    StoreFailed,
)

LAG_CHECK_INTERVAL_S = 0.05
"""Interval between checks for lagging secondaries. The lag timeout is about a second."""


class Replica:
    """The state machine of one shard on one worker."""

    def __init__(
        self,
        node_id: str,
        shard_id: int,
        settings: ReplicaSettings,
        has_session_lease: Callable[[Monotonic], bool],
        started_at: Monotonic,
        protections: Protections | None = None,
    ) -> None:
        self._core = Core(node_id, shard_id, settings, has_session_lease, started_at, protections or Protections())
        self._role: Primary | SecondaryRole | None = None
        self._lost_reason = ""
        self._reported: ReportReplica | None = None
        self._report_inputs: tuple[object, ...] = ()
        """The state from which the last report to the leader was built, kept to detect changes.

        It does not reflect lag timeouts, which are checked periodically.
        """
        self._next_check_at = started_at
        self._wake: Monotonic | None = None

    # Status

    @property
    def is_primary(self) -> bool:
        """Whether this replica is primary in the newest epoch that it knows."""
        return isinstance(self._role, Primary)

    @property
    def is_serving(self) -> bool:
        """Whether this replica is a primary in the SERVING state. Reads also need valid leases (`may_read`)."""
        return isinstance(self._role, Primary) and self._role.is_serving

    def may_read(self, now: Monotonic) -> bool:
        """Return True if the leases allow a read of the applied rows. Check before and after reading."""
        return isinstance(self._role, Primary) and self._role.may_read(now)

    def may_read_alone(self, now: Monotonic) -> bool:
        """Like `may_read`, but return False if there is a replica that could confirm the read."""
        return isinstance(self._role, Primary) and self._role.may_read_alone(now)

    @property
    def primary_id(self) -> str:
        """The last known primary; empty if unknown."""
        if isinstance(self._role, Primary):
            return self._role.primary_id
        if isinstance(self._role, SecondaryRole) and self._role.primary_id:
            return self._role.primary_id
        return view.primary if (view := self.view) is not None and view.primary != self._core.node_id else ""

    def age_s(self, now: Monotonic) -> float:
        """Return the seconds since it last knew that it had all committed records; infinite if it never did."""
        return self._role.age_s(now) if self._role is not None else float("inf")

    @property
    def state(self) -> str:
        """The state name, for status and metrics."""
        if isinstance(self._role, Primary):
            return self._role.state.value
        if self._role is None:
            return "lost" if self._lost_reason else "new"
        if not self._core.disk.position.is_complete:
            return "copying"
        return "joining" if self.view is not None and self.view.role is ReplicaRole.JOINING else "following"

    @property
    def summary(self) -> object:
        """A value that changes whenever `view`, `state` or `primary_id` does."""
        core, role = self._core, self._role
        own = (role.state, role.primary_id) if isinstance(role, Primary) else role and role.primary_id
        return core.view, own, self._lost_reason, core.disk.position.is_complete

    @property
    def problem(self) -> str:
        """The store's current error; empty if it is healthy."""
        return self._lost_reason or self._core.block_reason

    @property
    def view(self) -> ShardView | None:
        """The shard's current epoch, roles and replica set, from an assignment or a handoff; None before the first."""
        return self._core.view

    @property
    def epoch(self) -> int:
        """The shard's highest epoch that this replica knows of."""
        return self._core.epoch_seen

    @property
    def last_sequence(self) -> int:
        """The sequence number of the last durable record."""
        return self._core.disk.position.last

    def handoff_message(self) -> replication_pb2.Handoff:
        """Build a stopped primary's Handoff message. It is empty if this replica is not primary."""
        return self._role.handoff_message() if isinstance(self._role, Primary) else replication_pb2.Handoff()

    def copies(self) -> tuple[CopyProgress, ...]:
        """Return the progress of the copies that this primary is sending."""
        secondaries = self._role.streams.secondaries.values() if isinstance(self._role, Primary) else ()
        return tuple(each.copy_progress for each in secondaries if each.is_joining)

    def validate(self) -> None:
        """Assert the invariants."""
        disk = self._core.disk
        assert disk.applying <= disk.last, "only records in the log are applied"
        assert disk.position.applied <= disk.applying or disk.pending[BeginCopy], "only a copy undoes applied records"
        assert not (self._lost_reason and self._role), "a lost replica must have no role"
        if self._role:
            self._role.validate()

    # Lease renewals (idle.py)

    def idle_primary(self, now: Monotonic) -> Primary | None:
        """Return the primary role if it needs only lease renewals and has no lag report to withdraw."""
        role, report = self._role, self._reported
        if isinstance(role, Primary) and role.needs_only_leases(now) and report and not report.lagging:
            return role
        return None

    def renew_lease(self, now: Monotonic, node_id: str, epoch: int, last: int, heard_at: Monotonic) -> bool:
        """Grant an idle primary's lease, or return False."""
        return isinstance(self._role, SecondaryRole) and self._role.renew_lease(now, node_id, epoch, last, heard_at)

    def secondary(self, node_id: str, epoch: int) -> Secondary | None:
        """Return a secondary's progress if this replica has been primary since `epoch`."""
        role = self._role
        if isinstance(role, Primary) and role.since_epoch <= epoch <= role.view.epoch:
            return role.streams.secondaries.get(node_id)
        return None

    # Events

    def on_event(self, now: Monotonic, event: ReplicaEvent) -> ReplicaStep:
        """Handle an event, and return the actions and the next wake time."""
        return self.on_advance(now) if self.take(now, event) else ReplicaStep(self.take_actions(), self._wake)

    def take_actions(self) -> tuple[ReplicaAction, ...]:
        """Remove and return the queued actions. They must be performed before the next event from the store."""
        actions = tuple(self._core.actions)
        self._core.actions.clear()
        return actions

    def take(self, now: Monotonic, event: ReplicaEvent) -> bool:
        """Handle an event, and return whether the caller must then call `on_advance`.

        Unlike with `on_event`, several events can share one `on_advance` call.
        """
        core, role = self._core, self._role
        match event:
            case StoreDone():
                was_blocked = bool(core.block_reason)
                self._on_store_done(now, event)
                if isinstance(role, Primary) and not was_blocked:
                    if isinstance(event.operation, AppendRecords):
                        return not role.awaits_acks
                    return not (isinstance(event.operation, ApplyLog) and role.has_applied_all)
            case PeerMessage():
                self._on_message(now, event)
            case Assigned():
                self._on_assigned(now, event)
            case PrepareEpoch(epoch):
                core.prepare_epoch(epoch)
            case Submit() if isinstance(role, Primary):
                role.on_submit(now, event)
            case Barrier() if isinstance(role, Primary):
                role.on_barrier(now, event)
            case Barrier() | Submit():
                core.actions.append(Settle(event.token, error=self._not_primary()))
            case PeerConnected(node_id):
                core.connected[node_id] = None
                if isinstance(role, Primary):
                    role.streams.on_connected(now, node_id)
            case PeerLost(node_id):
                core.connected.pop(node_id, None)
                if isinstance(role, Primary):
                    role.streams.on_lost(now, node_id)
            case StoreFailed():
                self._on_store_failed(now, event)
            case Flushed(digest):
                core.disk.digest = digest
                for secondary in role.streams.required if isinstance(role, Primary) else ():
                    secondary.request_heartbeat()
        return True

    def on_advance(self, now: Monotonic) -> ReplicaStep:
        """Advance to `now`, and return the actions and the next wake time."""
        core = self._core
        if core.handoff is not None and not self._lost_reason and (view := core.successor_view()) is not None:
            core.view = view
            self._become_primary(now, view, is_first=False)
        if (role := self._role) is not None:
            role.pump(now)
        self._report(now)
        is_blocked = isinstance(role, SecondaryRole) and now < core.blocked_until
        self._wake = role.next_wake(now) if isinstance(role, Primary) else core.blocked_until if is_blocked else None
        return ReplicaStep(self.take_actions(), self._wake)

    # Roles

    def _on_assigned(self, now: Monotonic, event: Assigned) -> None:
        core, view = self._core, event.view
        is_first = core.view is None
        if core.view is not None and view.epoch < core.view.epoch:
            return
        core.view = view
        if is_first and event.position is None:
            self._mark_lost("there is no usable store")
        if event.position is not None:
            self._lost_reason = ""
            core.disk.load(event.position)
            core.epoch_seen = core.used_epoch = max(core.epoch_seen, event.position.epoch_seen)
            core.is_unconfirmed = core.is_restarted = view.is_initialized and not view.parents
            is_first = True
        core.is_restarted &= view.role is not ReplicaRole.JOINING
        if core.fork is not None and core.fork.is_recorded_in(view.forks):
            core.fork = None
        if view.role is ReplicaRole.JOINING or len(view.in_sync) < 2:
            core.is_unconfirmed = False  # Either nothing relies on this store, or no replica could confirm it.
        if not self._lost_reason and (reason := core.missing_data_reason(view)):
            self._mark_lost(reason)
        if self._lost_reason:
            return
        if view.role is ReplicaRole.PRIMARY:
            self._become_primary(now, view, is_first=is_first)
            return
        if not isinstance(self._role, SecondaryRole) or is_first:
            self._become_secondary(now)
        if core.epoch_seen == 0:
            # From now on, a store without an epoch indicates data loss.
            core.observe_epoch(view.epoch)

    def _become_primary(self, now: Monotonic, view: ShardView, *, is_first: bool) -> None:
        core, role = self._core, self._role
        if isinstance(role, Primary) and role.view.epoch == view.epoch:
            role.follow(now, view)
        elif isinstance(role, Primary) and view.epoch > core.epoch_seen and role.may_continue(view):
            core.observe_epoch(view.epoch)
            core.used_epoch = view.epoch
            role.follow(now, view)
        elif view.epoch >= core.epoch_seen and (is_first or view.epoch > core.used_epoch):
            # A previous process's records in this epoch would be indistinguishable from new ones.
            is_epoch_used = view.epoch <= core.used_epoch
            fresh_at = self._end_role()
            core.observe_epoch(view.epoch)
            core.used_epoch = view.epoch
            self._role = Primary(core, now, view, fresh_at, is_epoch_used=is_epoch_used)
        elif role is None:
            self._become_secondary(now)

    def _become_secondary(self, now: Monotonic) -> None:
        self._role = SecondaryRole(self._core, now, self._end_role())

    def _end_role(self) -> Monotonic:
        """Leave the current role and return when it last knew that it had all committed records."""
        role, self._role = self._role, None
        if isinstance(role, Primary):
            role.end(self._not_primary())
        elif role is not None:
            role.end()
        return LONG_AGO if role is None else role.fresh_at

    def _not_primary(self) -> NotPrimary:
        core, view = self._core, self._core.view
        known = (self._role.primary_id if isinstance(self._role, SecondaryRole) else "") or (
            view.primary if view else ""
        )
        primary = known if known != core.node_id else ""
        message = f"worker {core.node_id} is not primary of shard {core.shard_id}{f'; {primary} is' if primary else ''}"
        return NotPrimary(message, primary, "", core.shard_id)

    def _mark_lost(self, reason: str) -> None:
        self._end_role()
        self._lost_reason = reason

    # Messages

    def _on_message(self, now: Monotonic, event: PeerMessage) -> None:
        core, message = self._core, event.message
        if event.is_response:
            self._on_response(now, event.node_id, message)
        elif self._role is None:
            refusal = core.message(message.epoch)
            refusal.refuse.reason = self._lost_reason or "the store is not open yet"
            core.send(event.node_id, refusal, is_response=True)
        else:
            if isinstance(self._role, Primary) and message.epoch > core.epoch_seen:
                self._become_secondary(now)
            if isinstance(self._role, SecondaryRole):
                self._role.on_message(now, event.node_id, message)
            else:
                self._refuse(event.node_id, message.epoch)

    def _refuse(self, node_id: str, epoch: int) -> None:
        core = self._core
        epoch_seen = min(core.epoch_seen, core.disk.position.epoch_seen)
        if epoch < epoch_seen:
            refusal = core.message(epoch)
            refusal.refuse.epoch_seen = epoch_seen
            refusal.refuse.reason = f"{core.node_id} is primary of shard {core.shard_id} at epoch {core.epoch_seen}"
            core.send(node_id, refusal, is_response=True)

    def _on_response(self, now: Monotonic, node_id: str, message: replication_pb2.ShardMessage) -> None:
        core, role = self._core, self._role
        if not isinstance(role, Primary):
            return
        if message.WhichOneof("message") == "refuse" and message.refuse.epoch_seen > core.epoch_seen:
            # This primary has been replaced. Act as a secondary until the next assignment.
            core.observe_epoch(message.refuse.epoch_seen)
            self._become_secondary(now)
            return
        if (secondary := self.secondary(node_id, message.epoch)) is not None:
            if missing := secondary.ahead_reason(message, core.disk.last):
                self._mark_lost(missing)
            else:
                role.streams.on_message(now, secondary, message)

    # Store

    def _on_store_done(self, now: Monotonic, event: StoreDone) -> None:
        core, role = self._core, self._role
        core.disk.done(event)
        core.unblock(event.operation)
        if isinstance(role, SecondaryRole):
            role.on_done(now, event)
        elif isinstance(role, Primary):
            match event.operation:
                case ReadLog(node_id) if node_id == core.node_id:
                    core.disk.on_tail_read(event.records, node_id)
                case ReadLog():
                    role.streams.on_records(now, event, event.operation)
                case ReadChunk():
                    role.streams.on_chunk(now, event, event.operation)
                case ApplyLog():
                    role.on_applied()

    def _on_store_failed(self, now: Monotonic, event: StoreFailed) -> None:
        core, role = self._core, self._role
        if self._lost_reason:
            return
        if isinstance(event.operation, ReadChunk) and event.position is not None:
            # Keep serving the intact rows. The host decides whether to abandon the store.
            core.disk.chunk_ended()
            if isinstance(role, Primary):
                role.streams.on_chunk_failed(event.operation, str(event.error))
            return
        if event.position is None or not core.can_trust_store(event):
            self._mark_lost(f"the store cannot be trusted ({event.error})")
            return
        if isinstance(event.operation, ReadLog) and isinstance(event.error, KeyError | CorruptData):
            # The record was compacted or is corrupt. Reads use the rows, so they are unaffected.
            core.disk.read_failed(event.position)
            if isinstance(role, Primary):
                role.streams.on_unreadable(
                    now, event.operation.node_id, is_corrupt=isinstance(event.error, CorruptData)
                )
            return
        core.disk.failed(event.position)
        core.block(now, event.operation, str(event.error))
        if isinstance(role, Primary):
            error = event.error if isinstance(event.error, CoordinatorError) else OutcomeUnknown(str(event.error))
            role.on_store_failed(now, error)
        elif isinstance(role, SecondaryRole):
            role.on_failed(now)

    # Reports

    def _may_lag_change(self, now: Monotonic) -> bool:
        """Return False if no secondary was or is lagging, which is cheaper to check than building a report."""
        role, settings = self._role, self._core.settings
        if not isinstance(role, Primary):
            return False
        if self._reported is None or self._reported.lagging:
            return True
        return any(each.is_joining or each.lag_reason(now, settings) for each in role.streams.secondaries.values())

    def _report(self, now: Monotonic) -> None:
        core, role, view = self._core, self._role, self._core.view
        if view is None:
            return
        state = (role.state, role.streams.caught_up_count) if isinstance(role, Primary) else None
        inputs: tuple[object, ...]
        inputs = (view, role, state, self._lost_reason, core.block_reason, core.is_epoch_durable, core.is_unconfirmed)
        inputs += (core.fork, core.epoch_seen)
        if inputs == self._report_inputs and now < self._next_check_at:
            return
        self._next_check_at = Monotonic(now + LAG_CHECK_INTERVAL_S)
        if inputs == self._report_inputs and not self._may_lag_change(now):
            return
        self._report_inputs = inputs
        if self._lost_reason:
            report = ReportReplica(view.epoch, Progress.LOST, reason=self._lost_reason)
        elif role is None or not core.is_epoch_durable:
            return
        else:
            report = role.report(now, view)
            if core.is_unconfirmed or core.fork is not None:
                report = replace(report, is_unconfirmed=core.is_unconfirmed, fork=core.fork)
        if report != self._reported:
            self._reported = report
            core.actions.append(report)
