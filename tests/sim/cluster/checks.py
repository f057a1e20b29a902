"""The invariants of a simulated cluster's workers, and of their users' histories.

- Of all shards whose ranges overlap, including parents and children, at most one replica may answer.
- All replicas apply the same record at each sequence, and build the same store from the same parents.
- An acknowledged write was applied exactly once and is never lost. Histories are linearizable.
- A store is corrupt only if a fault made it so. Otherwise automatic repair would hide storage bugs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from coordinator.api.v1 import replication_pb2, session_pb2, state_pb2
from tests.sim.linearizability import find_violation
from tests.sim.replica.store import request_of
from tests.sim.replica.world import Violation
from worker_agent.cluster.shards.shard import LocalShard
from worker_agent.cluster.state.writes import stored_id
from worker_agent.cluster.storage.interface import LogRecord, Reader
from worker_agent.cluster.storage.store import ShardStore

if TYPE_CHECKING:
    from tests.sim.cluster.worker import Worker
    from tests.sim.cluster.world import WorkerSide


class Checks:
    """Observes the workers through hooks.py."""

    def __init__(self, world: WorkerSide) -> None:
        self._world = world
        self.counts: Counter[str] = Counter()
        self.committed: dict[tuple[int, int], LogRecord] = {}
        """Applied records by shard and sequence."""
        self.writes: dict[tuple[str, int], replication_pb2.Effects] = {}
        """Their contents by user and version."""
        self.damaged: set[str] = set()
        """Workers whose data a fault has destroyed or corrupted."""
        self._request_ids: dict[str, str] = {}
        self._unexplained_losses: list[str] = []
        self._rolled_back: set[LogRecord] = set()
        self._ranges: dict[int, tuple[int, int]] = {}
        self._overlapping: dict[int, tuple[int, ...]] = {}
        """For each shard, all past and present shards that share a key with it, including itself."""
        self._made: dict[int, tuple[object, ...]] = {}

    def _fail(self, message: str) -> None:
        # Raising would let the worker's error handling swallow the violation.
        self._world.cluster.failures.append(Violation(message))

    def stepped(self, worker: Worker, shard: LocalShard) -> None:
        """Check a replica whose state has changed."""
        if shard.replica is not None:
            shard.replica.validate()
        # Leases overlap after a clock has stood still. The histories must be linearizable all the same.
        if not shard.may_read() or self.counts["clock stopped"]:
            return
        for shard_id in self._overlapping.get(shard.shard_id) or self._learn(shard):
            for peer in self._world.workers.values():
                other = peer.shard(shard_id)
                if other is not None and other is not shard and not peer.is_paused and other.may_read():
                    self._fail(
                        f"{worker.id} may answer for shard {shard.shard_id} at epoch {shard.epoch}, and "
                        f"{peer.id} for shard {shard_id} at epoch {other.epoch}"
                    )

    def _learn(self, shard: LocalShard) -> tuple[int, ...]:
        self._ranges[shard.shard_id] = (shard.lo, shard.hi)
        for shard_id, (lo, hi) in self._ranges.items():
            self._overlapping[shard_id] = tuple(
                other for other, (other_lo, other_hi) in self._ranges.items() if lo < other_hi and other_lo < hi
            )
        return self._overlapping[shard.shard_id]

    def renewed(self, worker: Worker, shard_ids: Sequence[int]) -> None:
        """Check idle primaries, whose leases are renewed without a step."""
        self.counts["leases renewed"] += len(shard_ids)
        for shard in filter(None, map(worker.shard, shard_ids)):
            self.stepped(worker, shard)

    def applied(self, worker: Worker, shard_id: int, records: Iterable[LogRecord]) -> None:
        """Check records that a store or its write buffer applies."""
        for record in records:
            if record in self._rolled_back:
                continue  # A replaced primary may still flush or reapply what it applied before.
            known = self.committed.get((shard_id, record.sequence))
            if known is None:
                effects = replication_pb2.Effects.FromString(record.payload)
                self.committed[shard_id, record.sequence], self.writes[effects.user, record.sequence] = record, effects
            elif known != record:
                self._fail(f"{worker.id} applies {record} of shard {shard_id}, where another one applied {known}")

    def _request_of(self, record: LogRecord) -> str:
        """Return the id that a client gave to a record's write."""
        if (stored := request_of(record)) not in self._request_ids:
            self._request_ids = {stored_id(each): each for each in self._world.ledger.writes}
        return self._request_ids.get(stored, stored)

    def acknowledged(self, request: state_pb2.WriteRequest, version: int) -> None:
        """Check a write that a worker reports as successful."""
        write = self.writes.get((request.user, version))
        if write is None or write.request_id != stored_id(request.request_id):
            self._fail(f"{request.request_id} is acknowledged at {version}, where there is {write}")

    def reported(self, worker: Worker, report: session_pb2.ReplicaReport) -> None:
        """Record a replica's report to the leader."""
        progress = session_pb2.ReplicaProgress.Name(report.progress).removeprefix("REPLICA_PROGRESS_")
        line = f"{worker.id} reports shard {report.shard_id} at epoch {report.epoch}: {progress} {report.reason}"
        self._world.note(f"{line} (last {report.last_sequence}, caught up {list(report.caught_up)})")
        self.counts["lagging"] += bool(report.lagging)
        if (progress == "LOST" and worker.id not in self.damaged) or "differ" in report.reason:
            self._unexplained_losses.append(f"at {self._world.now_s:.4f} s {line}")

    def made(self, worker: Worker, store: ShardStore) -> None:
        """Check a store that was built by a split or merge."""
        position = store.position()
        made = (position.last, position.last_epoch, position.applied, store.digest(), store.stats().requests)
        known = self._made.setdefault(store.shard_id, made)
        self.counts["made of parents"] += 1
        if known != made:
            self._fail(f"{worker.id} makes {made} of the parents of shard {store.shard_id}, another one made {known}")

    def recovered(self, shard_id: int, last_sequence: int) -> None:
        """Check that an automatic recovery rolls back only unacknowledged writes, and forget those."""
        self.counts["recovered"] += 1
        ledger = self._world.ledger
        for key in [key for key in self.committed if key[0] == shard_id and key[1] > last_sequence]:
            self._rolled_back.add(self.committed[key])
            request_id = self._request_of(self.committed.pop(key))
            if request_id in ledger.acknowledged:
                raise Violation(f"recovering shard {shard_id} loses the acknowledged write {request_id}")
            # The guarantee covers acknowledged writes only, and a reader may have seen this one.
            write = ledger.writes[request_id]
            ledger.reads[:] = [read for read in ledger.reads if (read.key, read.value) != (write.key, write.value)]

    def finish(self, reader_of: Callable[[str], Reader]) -> None:
        """Check that no acknowledged write is lost, no write was applied twice, and no denied write was applied."""
        ledger = self._world.ledger
        applied = Counter(map(self._request_of, self.committed.values()))
        for request_id, count in applied.items():
            if count > 1:
                raise Violation(f"{request_id} was applied {count} times")
            if request_id in ledger.denied | ledger.refused:
                raise Violation(f"{request_id} was applied, though its client heard that it never would be")
        for request_id, sequence in ledger.acknowledged.items():
            key = ledger.writes[request_id].key
            if reader_of(key).request(key, stored_id(request_id)) != sequence:
                raise Violation(f"{request_id}, acknowledged at {sequence}, is not there")

    def check_histories(self) -> None:
        """Check that every user's history is linearizable."""
        violation = find_violation(self._world.ledger.history())
        if violation is not None:
            lines = "\n".join(f"    {operation}" for operation in violation)
            raise Violation(f"the history of {violation[0].key} is not linearizable:\n{lines}")

    def check_replicas_survived(self) -> None:
        """Check that no replica lost its data without a fault that explains it."""
        if self._unexplained_losses:
            raise Violation(f"an undamaged replica lost data: {self._unexplained_losses[0]}")
