"""Renew the leases of all idle shards with one message per pair of workers. Does no I/O of its own.

A primary is idle once all its secondaries have acknowledged that its whole log is committed. It then needs no timer and
sends no heartbeats. Instead, each RenewLeases message names its epoch and last sequence. A secondary grants the lease
only if a heartbeat with those values would have changed nothing else, so the safety argument in replica.py is
unchanged.

A granted renewal also confirms the reads that began before it was sent. So the reads of idle shards ask for an early
one, and share it across those shards.

A refused or unanswered renewal wakes the primary, which resumes its own heartbeats and lag detection.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable

from coordinator.api.v1.replication_pb2 import LeasesRenewed, RenewLeases, ShardMessage
from coordinator.common.model import Monotonic
from worker_agent.cluster.replication.interface import ReplicaSettings
from worker_agent.cluster.replication.messages import to_us
from worker_agent.cluster.replication.primary import Primary
from worker_agent.cluster.replication.replica import Replica


class IdleShards:
    """One worker's side of the lease renewals with all its peers."""

    def __init__(
        self,
        settings: ReplicaSettings,
        find: Callable[[int], Replica | None],
        advance: Callable[[int], None],
        send: Callable[[str, ShardMessage, bool], None],
    ) -> None:
        """`find` returns a shard's open replica, and `advance` runs its `on_advance` step."""
        self._settings = settings
        self._find = find
        self._advance = advance
        self._send = send
        self._idle: dict[int, Primary] = {}
        self._to_confirm: dict[int, None] = {}
        """The shards that the next `confirm` renews, in order of arrival."""
        self._heard_at_us: dict[str, int] = {}
        """The time of each peer's latest response, on its own clock."""

    def update(self, now: Monotonic, shard_id: int, replica: Replica | None) -> bool:
        """Track whether a replica is an idle primary, and return True if so. Call after each of its steps.

        An idle primary needs no timer, because `renew` renews its leases.
        """
        primary = replica.idle_primary(now) if replica is not None else None
        if primary is not None:
            self._idle[shard_id] = primary
            return True
        self._idle.pop(shard_id, None)
        return False

    def renew(self, now: Monotonic) -> None:
        """Request the leases of all idle primaries. Call every `ReplicaSettings.tick_s`."""
        self._renew(now, list(self._idle))

    def add_to_confirm(self, shard_id: int) -> bool:
        """Leave a shard's new barrier to the next `confirm`. Returns False if it is not idle, and must be advanced."""
        if shard_id not in self._idle:
            return False
        self._to_confirm[shard_id] = None
        return True

    def confirm(self, now: Monotonic) -> None:
        """Renew the leases of the idle primaries that have new barriers."""
        if self._to_confirm:
            wanted = list(self._to_confirm)
            self._to_confirm.clear()
            self._renew(now, wanted)

    def _renew(self, now: Monotonic, wanted: Iterable[int]) -> None:
        now_us = to_us(now)
        by_peer: defaultdict[str, list[tuple[int, int, int]]] = defaultdict(list)
        for shard_id in wanted:
            primary = self._idle.get(shard_id)
            if primary is None:
                continue  # It has been advanced since, and sends its own heartbeats.
            if self._find(shard_id) is None:
                del self._idle[shard_id]
            elif not primary.begin_renewal(now, now_us):
                self._advance(shard_id)
            else:
                for node_id in primary.streams.secondaries:
                    by_peer[node_id].append((shard_id, primary.view.epoch, primary.streams.committed))
        for node_id, shards in by_peer.items():
            shard_ids, epochs, last_sequences = zip(*shards, strict=True)
            request = RenewLeases(
                shard_ids=shard_ids,
                epochs=epochs,
                last_sequences=last_sequences,
                sent_at_us=now_us,
                heard_at_us=self._heard_at_us.get(node_id, 0),
            )
            self._send(node_id, ShardMessage(renew_leases=request), False)

    def on_connected(self, node_id: str) -> None:
        """Forget the peer's clock reading, because the peer on a new stream may have another clock."""
        self._heard_at_us.pop(node_id, None)

    def on_message(self, now: Monotonic, node_id: str, message: ShardMessage, is_response: bool) -> None:
        """Handle a peer's RenewLeases request or LeasesRenewed response. These have no single shard ID."""
        if is_response and message.HasField("leases_renewed"):
            self._on_response(now, node_id, message.leases_renewed)
        elif not is_response and message.HasField("renew_leases"):
            self._on_request(now, node_id, message.renew_leases)

    def _on_request(self, now: Monotonic, node_id: str, request: RenewLeases) -> None:
        heard_at = Monotonic(request.heard_at_us / 1e6)
        granted, refused = {}, []
        for shard_id, epoch, last in zip(request.shard_ids, request.epochs, request.last_sequences, strict=False):
            replica = self._find(shard_id)
            if replica is not None and replica.renew_lease(now, node_id, epoch, last, heard_at):
                granted[shard_id] = epoch
            else:
                refused.append(shard_id)
        response = LeasesRenewed(
            shard_ids=list(granted),
            epochs=list(granted.values()),
            refused_shard_ids=refused,
            sent_at_us=request.sent_at_us,
            answered_at_us=to_us(now),
            lease_s=self._settings.replica_lease_s,
        )
        self._send(node_id, ShardMessage(leases_renewed=response), True)

    def _on_response(self, now: Monotonic, node_id: str, response: LeasesRenewed) -> None:
        sent_at_us, answered_at_us, lease_s = response.sent_at_us, response.answered_at_us, response.lease_s
        self._heard_at_us[node_id] = answered_at_us
        for shard_id, epoch in zip(response.shard_ids, response.epochs, strict=False):
            if (replica := self._find(shard_id)) is not None and (secondary := replica.secondary(node_id, epoch)):
                secondary.record_lease(now, sent_at_us, answered_at_us, lease_s)
                primary = self._idle.get(shard_id)
                if primary is None or primary.has_answered_barriers:
                    self._advance(shard_id)  # A read may be waiting for this answer.
        for shard_id in response.refused_shard_ids:
            if (replica := self._find(shard_id)) is not None and (
                secondary := replica.secondary(node_id, replica.epoch)
            ):
                secondary.request_heartbeat()
                self._advance(shard_id)
