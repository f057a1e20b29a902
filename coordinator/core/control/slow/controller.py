"""Treat a worker that is much slower than its peers as a failed replica.

A write waits for every in-sync replica, so one slow disk or link delays all users without ever reaching a timeout.

1. A worker that diagnosis.py has found slow for `SUSTAINED_S` is marked in the replicated state, so that a new leader
   knows it too. It receives no shards, but stays a member and runs tasks. The other workers of its machine get the
   mark with it, and only one machine has it at a time.
2. It is dropped from each shard that keeps two in-sync replicas, or `min_in_sync` if that is more. That includes the
   shards of which it is primary. The planner moves its other replicas away, as in a drain.
3. The mark is cleared after a backoff, once its probes have been fast for `SUSTAINED_S`. The backoff doubles each time,
   because a disk that is slow only under load passes every probe.
4. Copies matter more than latency. While a shard has fewer than those of rule 2, the mark is cleared and not set.
"""

from __future__ import annotations

from collections.abc import Callable

from coordinator.api.v1 import command_pb2, session_pb2
from coordinator.common.model import Monotonic, Node, Shard, WallMs
from coordinator.common.model.node import count_copies, machines_of
from coordinator.common.model.problem import WorkerProblem
from coordinator.common.runtime.backoff import backoff_s
from coordinator.core.control.interface import Action, Applied, Event, ProposalEnded, Reaction, Tokens
from coordinator.core.control.proposals import Proposals
from coordinator.core.control.shards.reports import Reports
from coordinator.core.control.slow.diagnosis import Finding, find_slow_workers
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.shard_summary import summarize_shards
from coordinator.core.machine.state import NodeChanged, State
from coordinator.core.placement.projection import is_draining

CHECK_S = 0.5
SUSTAINED_S = 3.0
"""Seconds for which a worker must stay slow before it is marked as slow, or stay fast before the mark is cleared.

A worker reports the median of five probes, so it is marked about 6 s after it became slow.
"""
OUT_S_MIN, OUT_S_MAX = 15.0, 900.0
COPIES_MIN = 2
MARK = "mark"
"""The key under which `Proposals` tracks a pending SetNodeSlow command. DropReplica's key is the shard id."""


def _is_measured(metrics: session_pb2.NodeMetrics | None) -> bool:
    """Return whether a worker has reported a disk sync time and a round-trip time to at least one peer.

    A worker that is too slow to finish a probe reports no time for it, and must not be taken for fast.
    """
    return metrics is not None and metrics.sync_ms > 0 and bool(metrics.round_trips_ms)


class SlowWorkerControl:
    """Marks a slow worker (SetNodeSlow), drops its replicas (DropReplica), and clears the mark when it recovers.

    The controller has no timer while every worker is fast.
    """

    def __init__(
        self,
        state: State,
        tokens: Tokens,
        *,
        slow_replica_s: float,
        reports: Reports,
        responsive: Callable[[Monotonic], frozenset[str]],
        metrics_of: Callable[[str], session_pb2.NodeMetrics | None],
    ) -> None:
        self._state = state
        self._proposals = Proposals("slow", tokens)
        self._floor_ms = 1_000 * slow_replica_s
        self._reports = reports
        self._responsive = responsive
        self._metrics_of = metrics_of
        self._marked_ids = {node.id for node in state.nodes.values() if node.is_slow}
        self._slow_since: dict[str, Monotonic] = {}
        self._lasting: list[Finding] = []
        """The workers that have been slow for `SUSTAINED_S`."""
        self._fast_since: Monotonic | None = None
        """Since when the marked worker's probes have been fast."""
        self._out_since: Monotonic | None = None
        """When this leader first saw the worker marked as slow, which starts the backoff before the mark is cleared.

        The backoff does not use the wall clock, which may step.
        """
        # An inherited mark needs a check, even if no probe is slow any more.
        self._check_at: Monotonic | None = Monotonic(0) if self._marked_ids else None

    def problems(self) -> tuple[WorkerProblem, ...]:
        """Return a warning for each slow worker that cannot be marked as slow, and so keeps its replicas.

        `clusterctl status` reports a marked worker separately.
        """
        why = f"{min(self._marked_ids)} is out already" if self._marked_ids else "its copies are needed"
        return tuple(
            WorkerProblem(
                code="slow_links" if finding.slow_links else "slow_disk",
                worker_ids=(finding.node_id,),
                text=f"worker {finding.node_id} slows down writes: {finding.reason}; it stays a replica because {why}",
                advice="repair it, or add a worker and drain it",
            )
            for finding in self._lasting
            if finding.node_id not in self._marked_ids and (self._marked_ids or self._is_needed(finding.node_id))
        )

    def needs_check(self, metrics: session_pb2.NodeMetrics) -> bool:
        """Return whether to call `on_advance` now: `metrics` has a slow probe, and no check is scheduled yet."""
        if self._check_at is not None:
            return False
        return metrics.sync_ms > self._floor_ms or max(metrics.round_trips_ms.values(), default=0) > self._floor_ms

    # Controller

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        if isinstance(event, ProposalEnded):
            self._proposals.end(now, event)
        elif isinstance(event, Applied):
            self._state = event.state
            for change in event.changes:
                if isinstance(change, NodeChanged) and change.after is not None:
                    self._on_node_changed(now, change.after)
        is_due = self._check_at is not None and now >= self._check_at
        return self.on_advance(now, wall) if is_due else Reaction((), self._check_at)

    def _on_node_changed(self, now: Monotonic, node: Node) -> None:
        if node.is_slow and node.id not in self._marked_ids:
            self._marked_ids.add(node.id)
            self._fast_since = None
            self._out_since = now
            self._check_at = now
        elif not node.is_slow and node.id in self._marked_ids:
            self._marked_ids.remove(node.id)
            self._slow_since.pop(node.id, None)  # It gets some time to catch up before it is judged again.

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Compare the workers' latest probes, and act on the result."""
        responsive = self._responsive(now)
        probes = self._probes(responsive)
        findings = find_slow_workers(probes, self._floor_ms)
        self._slow_since = {each.node_id: self._slow_since.get(each.node_id, now) for each in findings}
        self._lasting = [each for each in findings if now >= self._slow_since[each.node_id] + SUSTAINED_S]

        marked = [self._state.nodes[name] for name in sorted(self._marked_ids) if name in self._state.nodes]
        if not marked:
            actions = self._mark_one(now, self._lasting)
        else:
            is_fast = all(_is_measured(probes.get(node)) and node.id not in self._slow_since for node in marked)
            self._fast_since = (self._fast_since or now) if is_fast else None
            reason = self._reason_to_return(now, marked[0])
            if reason:
                actions = self._set_mark(now, marked[0], is_slow=False, reason=reason)
            else:
                # A worker of that machine has no mark if it has restarted since.
                unmarked = {node.id for node in probes if node.machine == marked[0].machine and not node.is_slow}
                actions = self._mark_one(now, [each for each in self._lasting if each.node_id in unmarked])
                for node in marked:
                    actions += self._drop_replicas(now, node, responsive)

        self._check_at = None
        if marked or any(self.needs_check(metrics) for metrics in probes.values()):
            self._check_at = Monotonic(now + CHECK_S)
        return Reaction(tuple(actions), self._check_at)

    def _probes(self, responsive: frozenset[str]) -> dict[Node, session_pb2.NodeMetrics]:
        """Return the latest metrics of the shard workers that are up. Membership deals with the others."""
        probes = {}
        for node in self._state.nodes.values():
            if node.is_serving and not node.is_stateless and node.id in responsive:
                metrics = self._metrics_of(node.id)
                if metrics is not None:
                    probes[node] = metrics
        return probes

    # Decisions

    def _copies_kept(self) -> int:
        """Return how many in-sync replicas a shard must keep when its slow replica is dropped.

        This is the largest of `COPIES_MIN`, the cluster's `min_in_sync`, and that of any worker that holds shards.
        """
        own = (self._state.nodes[name].min_in_sync for name in summarize_shards(self._state).holders)
        return max(COPIES_MIN, self._state.settings.min_in_sync, *own)

    def _is_needed(self, node_id: str) -> bool:
        """Return whether a worker must keep its replicas even if it is slow (rule 4 of the module docstring).

        It must if too few other machines can receive shards, or if any shard already has too few in-sync replicas.
        """
        state = self._state
        wanted = min(self._copies_kept(), state.settings.replicas)
        machines = {node.machine for node in state.nodes.values() if node.may_receive and not is_draining(node)}
        others = len(machines - machines_of(state.nodes, [node_id]))
        return others < wanted or any(len(shard.in_sync) < wanted for shard in summarize_shards(state).impaired)

    def _mark_one(self, now: Monotonic, findings: list[Finding]) -> list[Action]:
        for finding in findings:
            if not self._is_needed(finding.node_id):
                return self._set_mark(now, self._state.nodes[finding.node_id], is_slow=True, reason=finding.reason)
        return []

    def _reason_to_return(self, now: Monotonic, node: Node) -> str:
        if self._is_needed(node.id):
            return "its copies are needed"
        if self._out_since is None:
            self._out_since = now
        has_waited = now - self._out_since >= backoff_s(node.slow_count, OUT_S_MIN, OUT_S_MAX)
        is_fast = self._fast_since is not None and now >= self._fast_since + SUSTAINED_S
        return "its probes are fast again" if has_waited and is_fast else ""

    def _set_mark(self, now: Monotonic, node: Node, *, is_slow: bool, reason: str) -> list[Action]:
        mark = command_pb2.SetNodeSlow(node_id=node.id, incarnation=node.incarnation, is_slow=is_slow, reason=reason)
        return list(self._proposals.propose(now, self._state.index, MARK, command_pb2.Command(set_node_slow=mark)))

    def _drop_replicas(self, now: Monotonic, node: Node, responsive: frozenset[str]) -> list[Action]:
        actions: list[Action] = []
        copies_kept = self._copies_kept()
        for shard in shards_naming(self._state, node.id):
            if node.id not in shard.in_sync or not shard.may_change:
                continue
            others = [name for name in shard.in_sync if name not in self._marked_ids and name in responsive]
            staying = [name for name in others if self._has_good_copy(name, shard)]
            if count_copies(self._state.nodes, staying) >= copies_kept:
                drop = command_pb2.DropReplica(
                    shard_id=shard.id,
                    expected_epoch=shard.epoch,
                    node_id=node.id,
                    reason="slow",
                    successor=staying[shard.id % len(staying)],  # Spreads its primaries over the others.
                )
                command = command_pb2.Command(drop_replica=drop)
                actions += self._proposals.propose(now, self._state.index, str(shard.id), command)
        return actions

    def _has_good_copy(self, node_id: str, shard: Shard) -> bool:
        status = self._reports.of(node_id, shard)
        is_confirmed = status is not None and status.has_store and not status.is_unconfirmed
        return is_confirmed and self._state.nodes[node_id].is_serving
