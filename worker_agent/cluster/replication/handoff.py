"""Transfer the primary role directly between workers, with a pause of milliseconds. No I/O.

A cutover decided by the masters would add a Raft commit, an assignment and two syncs to the pause. Instead they decide
in advance: a shard with `handoff_to` reserves its next epoch for that worker.

1. While the old primary still serves in epoch E, all replicas persist E + 1. The successor cannot use an epoch until it
   is durable, which would add up to 15 ms to the pause.
2. The old primary stops and sends Handoff, which makes the successor primary in E + 1. The message lists the in-sync
   replicas and asserts that each has the whole log on disk. There has been no primary since, so the successor serves
   immediately, without probes and even if its own assignment is one epoch behind.
3. The masters' cutover records the result, also in E + 1.

If the old primary stopped with writes in flight, it lists no replicas. The successor then waits for the masters'
cutover and probes all replicas.

No other primary ever gets E + 1, because every other change of the shard skips it (`Draft.next_epoch`). A later primary
treats the successor like any replaced primary: each replica of E + 1 was required for every write that it acknowledged,
and leases granted to it are waited out.

Handoff also transfers the old primary's leases, plus one of its own, so the successor can serve reads at once. This is
safe because a lease only promises that the granting replica will not serve, whoever holds it. Replicas keep that
promise when their primary stops, unless the masters are to choose the successor.

Expiry times are converted to the successor's clock through its latest ack. The ack arrived no earlier than it was sent,
so a time D after its arrival here is at least D after its sending there. The lease margin covers clock drift during the
lease, and the same fraction is subtracted for the time since the ack.
"""

from __future__ import annotations

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.clock import LEASE_MARGIN
from worker_agent.cluster.replication.core import LONG_AGO, NEVER, Core
from worker_agent.cluster.replication.interface import ShardView
from worker_agent.cluster.replication.progress import Secondary
from worker_agent.cluster.replication.streams import Streams

QUIET_S = 0.05
"""How long to wait for a gap in writes. In-flight writes would otherwise lengthen the pause."""
OWN_LEASE_S = 0.3
"""Duration of the lease that the old primary grants its successor, to cover the successor's first round trip.

The old primary cannot serve again until it expires.
"""


class HandoffPreparation:
    """Prepares a handoff while the primary still serves. A stuck replica delays it by at most `handoff_wait_s`."""

    def __init__(self, core: Core, streams: Streams) -> None:
        self._core = core
        self._streams = streams
        self._announced = (0, 0)
        """The epoch being prepared, and the applied position last sent to the replicas."""
        self._begun_at = LONG_AGO

    def advance(self, now: Monotonic, successor_id: str) -> bool:
        """Start or advance the preparation, and return True once the primary may stop."""
        core, required, epoch = self._core, self._streams.required, self._core.next_epoch
        position = core.disk.position
        if epoch != self._announced[0]:
            self._begun_at = now
        if self._announced != (epoch, position.applied):
            self._announced = (epoch, position.applied)
            self._streams.send_heartbeats(now, required)
        if now >= core.blocked_until:
            core.prepare_epoch(epoch)
        quiet_at, deadline = self._deadlines()
        are_ready = position.epoch_seen >= epoch and all(each.epoch_on_disk >= epoch for each in required)
        can_stop = are_ready and (self._is_quiet(successor_id) or now >= quiet_at)
        return can_stop or now >= deadline

    def next_wake(self, now: Monotonic) -> Monotonic:
        """Return when to call `advance` again if no event arrives first."""
        return next((end for end in self._deadlines() if end > now), NEVER)

    def _deadlines(self) -> tuple[Monotonic, Monotonic]:
        """Return the deadlines for finding a gap in writes and for the whole preparation."""
        return Monotonic(self._begun_at + QUIET_S), Monotonic(self._begun_at + self._core.settings.handoff_wait_s)

    def _is_quiet(self, successor_id: str) -> bool:
        """Return True if no write is in flight and the successor has applied the whole log."""
        successor = self._streams.secondaries.get(successor_id)
        return self._streams.is_idle and successor is not None and successor.applied == self._core.disk.position.applied


def handoff_message(core: Core, streams: Streams, view: ShardView, last: int) -> replication_pb2.Handoff:
    """Build a stopped primary's Handoff message, without leases. `last` is the end of its log."""
    handoff = replication_pb2.Handoff(last_sequence=last, last_epoch=core.disk.last_epoch, successor=view.handoff_to)
    if core.disk.position.applied == last and streams.holders() >= {*view.in_sync} - {core.node_id}:
        handoff.holders.extend(view.in_sync)
    return handoff


def send_handoff(
    core: Core, streams: Streams, now: Monotonic, successor: Secondary, handoff: replication_pb2.Handoff
) -> None:
    """Send the Handoff message, adding the leases if the successor's clock is known."""
    if successor.heard_at_us and handoff.holders:
        until = {each.node_id: each.lease_until for each in streams.required if each is not successor}
        until[core.node_id] = Monotonic(now + core.grant_lease(now, min(OWN_LEASE_S, core.settings.replica_lease_s)))
        age_s = now - successor.heard_at
        drift_s = age_s * (1 - 1 / LEASE_MARGIN)
        for node_id, expiry in until.items():
            if expiry - drift_s > now:
                handoff.lease_until_us[node_id] = successor.heard_at_us + int(
                    (expiry - drift_s - successor.heard_at) * 1e6
                )
    message = core.message(streams.epoch)
    message.handoff.CopyFrom(handoff)
    core.send(successor.node_id, message, is_response=False)
