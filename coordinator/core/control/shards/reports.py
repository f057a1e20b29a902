"""The latest replica reports: soft state shared by the leader's controllers.

A report is valid only for the shard's current epoch. Every replica set change and every restart of a replica's worker
increases the epoch, which invalidates delayed reports and those of dead processes. Workers resend all reports after
each Welcome, so a new leader needs nothing from its predecessor.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from coordinator.api.v1 import command_pb2, session_pb2
from coordinator.common.config.settings import MoveSettings
from coordinator.common.model import Shard
from coordinator.core.control.interface import Applied, Event, ReplicasReported, SessionOpened
from coordinator.core.machine.state import NodeChanged, ShardChanged, State

ACCEPTED = session_pb2.REPLICA_PROGRESS_ACCEPTED
SERVING = session_pb2.REPLICA_PROGRESS_SERVING
HANDED_OFF = session_pb2.REPLICA_PROGRESS_HANDED_OFF
LOST = session_pb2.REPLICA_PROGRESS_LOST
QUARANTINE_WINDOW_MS = 600_000
"""Period over which the crashes of a shard's workers count towards its quarantine, and the quarantine's length."""


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """A worker's latest report on one shard. Fields as in `ReplicaReport` of session.proto."""

    epoch: int
    progress: session_pb2.ReplicaProgress.ValueType
    caught_up: tuple[str, ...] = ()
    lagging: tuple[str, ...] = ()
    last_sequence: int = 0
    reason: str = ""
    is_unconfirmed: bool = False

    @property
    def has_store(self) -> bool:
        """True when the worker has a store of the shard."""
        return self.progress in (ACCEPTED, SERVING, HANDED_OFF)


class Reports:
    """The latest status of each replica. Call `take` with each event before the controllers see that event."""

    def __init__(self) -> None:
        self._statuses: dict[str, dict[int, ReplicaStatus]] = {}

    def take(self, event: Event) -> None:
        """Store new replica reports, and forget those of earlier sessions and removed replicas.

        Reports must come from the worker's current session.
        """
        match event:
            case ReplicasReported():
                by_shard = self._statuses.setdefault(event.node_id, {})
                for report in event.reports:
                    known = by_shard.get(report.shard_id)
                    if known is None or known.epoch <= report.epoch:
                        by_shard[report.shard_id] = _to_status(report)
            case SessionOpened():
                # Discard reports that may be from an earlier process. All are resent after the Welcome.
                self._statuses.pop(event.hello.node.id, None)
            case Applied():
                for change in event.changes:
                    if isinstance(change, NodeChanged) and change.after is None and change.before is not None:
                        self._statuses.pop(change.before.id, None)
                    elif isinstance(change, ShardChanged) and change.before is not None:
                        gone = set(change.before.replicas) - set(change.after.replicas if change.after else ())
                        for node_id in gone:
                            self._statuses.get(node_id, {}).pop(change.before.id, None)
            case _:
                pass

    def of(self, node_id: str, shard: Shard) -> ReplicaStatus | None:
        """Return the worker's report for the shard's current epoch, if any."""
        status = self._statuses.get(node_id, {}).get(shard.id)
        return status if status is not None and status.epoch == shard.epoch else None

    def has_reported(self, node_id: str, shard: Shard, progress: session_pb2.ReplicaProgress.ValueType) -> bool:
        """Return whether the worker's latest report for the current epoch has this progress."""
        status = self.of(node_id, shard)
        return status is not None and status.progress == progress

    def loss(self, node_id: str, shard: Shard) -> ReplicaStatus | None:
        """Return the worker's report that its copy is lost, if any. It stays valid across epochs, until a recovery."""
        status = self._statuses.get(node_id, {}).get(shard.id)
        epoch_min = shard.recovery.epoch if shard.recovery is not None else 0
        return status if status is not None and status.progress == LOST and status.epoch >= epoch_min else None

    def doubtful_shards(self) -> set[int]:
        """Return the ids of the shards with a replica that was last reported as lost or unconfirmed."""
        return {
            shard_id
            for by_shard in self._statuses.values()
            for shard_id, status in by_shard.items()
            if status.is_unconfirmed or status.progress == LOST
        }

    def of_successor(self, node_id: str, shard: Shard) -> ReplicaStatus | None:
        """Return the report of the worker that takes over as primary in a handoff, or None before the handoff.

        That worker reports for `shard.epoch + 1`, the epoch that is reserved for the handoff.
        """
        status = self._statuses.get(node_id, {}).get(shard.id)
        return status if status is not None and status.epoch == shard.epoch + 1 else None

    def has_store(self, node_id: str, shard_id: int) -> bool:
        """Return whether the worker's latest report, in any epoch, shows a store."""
        status = self._statuses.get(node_id, {}).get(shard_id)
        return status is not None and status.has_store

    def is_unconfirmed(self, node_id: str, shard_id: int) -> bool:
        """Return whether the worker's latest report, in any epoch, shows a possibly stale store."""
        status = self._statuses.get(node_id, {}).get(shard_id)
        return status is not None and status.is_unconfirmed

    def last_sequence(self, node_id: str, shard_id: int) -> int:
        """Return the worker's last reported sequence number in any epoch, or 0."""
        status = self._statuses.get(node_id, {}).get(shard_id)
        return status.last_sequence if status is not None else 0

    def best_successor(self, state: State, shard: Shard, leaving: str, candidates: Collection[str]) -> str:
        """Choose the serving replica with the longest log to succeed `leaving`, favoring those in `candidates`.

        Returns an empty string if the choice is the state machine's default, the first by name.
        """
        names = [name for name in shard.in_sync if name != leaving and state.nodes[name].is_serving]
        if len(names) < 2:
            return ""
        best = max(names, key=lambda name: (name in candidates, self.last_sequence(name, shard.id)))
        return best if best != names[0] else ""


class FailoverHints:
    """Adds `LossRules` to a failover command: preferred new primaries, excluded workers and quarantine limits."""

    def __init__(self, reports: Reports, settings: MoveSettings, successors_max: int) -> None:
        self._reports = reports
        self._settings = settings
        self._successors_max = successors_max

    def fill(
        self,
        command: command_pb2.Command,
        state: State,
        held: Iterable[int],
        node_id: str,
        responsive: Collection[str],
        *,
        is_crash: bool,
    ) -> None:
        """Fill in the command's `LossRules`, if it has any. `held` lists the worker's shard ids.

        Workers outside `responsive` are excluded from taking over, because they may have stopped at the same moment, as
        in a power failure. So are restarted workers that have not yet reported a confirmed store.
        """
        operation = command.WhichOneof("operation")
        if operation not in ("register_node", "suspect_node", "expire_node"):
            return
        rules: command_pb2.LossRules = getattr(command, operation).loss
        excluded: set[str] = set()
        for shard_id in sorted(held):
            shard = state.shards[shard_id]
            candidates = {
                name for name in shard.in_sync if name in responsive and self._reports.has_store(name, shard_id)
            }
            candidates = {name for name in candidates if not self._reports.is_unconfirmed(name, shard_id)}
            excluded |= {*shard.in_sync} - candidates
            if shard.primary == node_id and len(rules.successors) < self._successors_max:
                successor = self._reports.best_successor(state, shard, node_id, candidates)
                if successor:
                    rules.successors[shard_id] = successor
        rules.excluded.extend(sorted(excluded - {node_id}))
        if is_crash:  # A shard cannot be the cause of any other loss.
            rules.quarantine_workers = self._settings.quarantine_workers
            rules.quarantine_window_ms = QUARANTINE_WINDOW_MS


def _to_status(report: session_pb2.ReplicaReport) -> ReplicaStatus:
    return ReplicaStatus(
        epoch=report.epoch,
        progress=report.progress,
        caught_up=tuple(report.caught_up),
        lagging=tuple(report.lagging),
        last_sequence=report.last_sequence,
        reason=report.reason,
        is_unconfirmed=report.is_unconfirmed,
    )
