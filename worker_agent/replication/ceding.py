"""What a primary does for the pause to be short in which nobody serves, when it hands its shard over. Pure.

**Before it stops** everybody writes the next epoch to his disk. Otherwise the primary often stopped first, because its
own assignment came first, while its successor, which may show no epoch that is not on disk, had yet to hear of it: that
took up to 15 ms of the clients' time.

**With its last word** it lends its successor the leases that it holds, and one of its own, so that this one can answer
reads before it has heard from anybody. A replica's lease says that the replica itself will not serve until then; whom
it was given to does not matter. Nor does it forget one when its primary stops, unless the masters are to decide who
comes next.

The successor's clock is another one. What is known is when, by that clock, it sent its latest acknowledgement, and when
that came in here: not earlier. So a time that is D behind the arrival by this clock is at least D behind the sending by
the other one. The margin of the leases allows for clocks of different speed during the lease itself; for the time since
that acknowledgement the same share is taken off.
"""

from __future__ import annotations

from coordinator.api.v1 import replication_pb2
from coordinator.model import Monotonic
from worker_agent.replication.core import LONG_AGO, NEVER, Core
from worker_agent.replication.follower import Follower
from worker_agent.replication.interface import ShardView
from worker_agent.replication.streams import Streams

QUIET_S = 0.05
"""How long a moment without writes is waited for: each of them would be finished while nobody serves."""
OWN_LEASE_S = 0.3
"""What the old primary lends of its own, for the successor's first round trip. It would wait so long to serve again."""


class Preparation:
    """Of one primary. It serves meanwhile, so a replica that cannot write costs the hand-over `cede_wait_s` at most."""

    def __init__(self, core: Core, streams: Streams) -> None:
        self._core = core
        self._streams = streams
        self._asked = (0, 0)
        """The epoch that is being prepared, and up to where all was applied when the replicas were last told."""
        self._begun_at = LONG_AGO

    def is_over(self, now: Monotonic, heir_id: str) -> bool:
        """True when the primary may stop; the first question for an epoch begins it."""
        core, needed, epoch = self._core, self._streams.needed, self._core.next_epoch
        position = core.disk.position
        if epoch != self._asked[0]:
            self._begun_at = now
        if self._asked != (epoch, position.applied):
            self._asked = (epoch, position.applied)
            self._streams.beat(now, needed)
        if now >= core.blocked_until:
            core.foresee(epoch)
        quiet_at, over_at = self._ends()
        are_ready = position.epoch_seen >= epoch and all(each.epoch_on_disk >= epoch for each in needed)
        is_good = are_ready and (self._is_quiet(heir_id) or now >= quiet_at)
        return is_good or now >= over_at

    def look_at(self, now: Monotonic) -> Monotonic:
        """When to ask again, if nothing happens before."""
        return next((end for end in self._ends() if end > now), NEVER)

    def _ends(self) -> tuple[Monotonic, Monotonic]:
        """When it no longer waits for a quiet moment, and when for nothing at all."""
        return Monotonic(self._begun_at + QUIET_S), Monotonic(self._begun_at + self._core.times.cede_wait_s)

    def _is_quiet(self, heir_id: str) -> bool:
        """True when no write is on its way, and the successor has applied all there were."""
        heir = self._streams.followers.get(heir_id)
        return self._streams.rest and heir is not None and heir.applied == self._core.disk.position.applied


def last_word(core: Core, streams: Streams, view: ShardView, last: int) -> replication_pb2.Ceded:
    """What a successor is told, once nothing more will happen here; `last` is the log's end. Without leases."""
    ceded = replication_pb2.Ceded(last_sequence=last, last_epoch=core.disk.last_epoch, successor=view.handoff_to)
    if core.disk.position.applied == last and streams.holders() >= {*view.in_sync} - {core.node_id}:
        ceded.holders.extend(view.in_sync)
    return ceded


def tell_heir(core: Core, streams: Streams, now: Monotonic, heir: Follower, word: replication_pb2.Ceded) -> None:
    """Sends the last word, with the leases where the heir's clock is known."""
    if heir.heard_at_us and word.holders:
        until = {each.node_id: each.lease_until for each in streams.needed if each is not heir}
        until[core.node_id] = Monotonic(now + core.promise(now, min(OWN_LEASE_S, core.times.replica_lease_s)))
        age_s = now - heir.heard_at
        drift_s = age_s * (1 - 1 / core.times.lease_margin)
        for node_id, moment in until.items():
            if moment - drift_s > now:
                word.lease_until_us[node_id] = heir.heard_at_us + int((moment - drift_s - heir.heard_at) * 1e6)
    message = core.message(streams.epoch)
    message.ceded.CopyFrom(word)
    core.send(heir.node_id, message, is_answer=False)
