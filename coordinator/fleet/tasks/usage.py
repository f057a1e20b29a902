"""Exchange usage reports between the dispatchers, through the leader.

Each dispatcher reports in its heartbeat how much it uses of the limits that all dispatchers share. The lease grant that
it gets back has the other dispatchers' total, and the workers that are suspect, down or unable to reach it.
"""

from __future__ import annotations

from collections import Counter

from coordinator.api.v1.session_pb2 import Heartbeat, LeaseGrant
from coordinator.common.model import NodeState
from coordinator.core.machine.state import State

NAMES_MAX = 10_000


class SharedUsage:
    """Sums up how much of each shared limit the shard workers use, from their latest reports. No I/O."""

    def __init__(self) -> None:
        self._by_worker: dict[str, dict[str, float]] = {}
        self._totals = Counter[str]()
        self._nodes: object = None
        self._suspects: list[str] = []
        self._unreachable: dict[str, list[str]] = {}
        """By worker, the addresses that it cannot reach."""

    def on_heartbeat(self, node_id: str, heartbeat: Heartbeat) -> None:
        """Record a worker's usage and the peers that it cannot reach."""
        self._unreachable.pop(node_id, None)
        if heartbeat.metrics.unreachable_peers:
            self._unreachable[node_id] = list(heartbeat.metrics.unreachable_peers)
        if heartbeat.HasField("dispatcher") and len(heartbeat.dispatcher.usage) <= NAMES_MAX:
            self._replace(node_id, dict(heartbeat.dispatcher.usage))

    def _replace(self, node_id: str, usage: dict[str, float]) -> None:
        if usage != (old := self._by_worker.get(node_id, {})):
            self._totals.update(usage)
            self._totals -= Counter(old)
            self._by_worker[node_id] = usage

    def complete(self, grant: LeaseGrant, state: State, node_id: str) -> None:
        """Add the other dispatchers' usage and the suspect workers to a shard worker's lease grant."""
        if self._nodes is not state.nodes:
            self._nodes = state.nodes
            self._suspects = [
                each.id for each in state.nodes.values() if each.is_suspect or each.state is NodeState.DOWN
            ]
            self._unreachable = {name: each for name, each in self._unreachable.items() if name in state.nodes}
            for name in [
                each for each in self._by_worker if each not in state.nodes or not state.nodes[each].is_serving
            ]:
                self._replace(name, {})
                self._by_worker.pop(name, None)
        if (node := state.nodes.get(node_id)) and not node.is_stateless:
            grant.suspects.extend(self._suspects)
            grant.suspects.extend(name for name, each in self._unreachable.items() if node.grpc_address in each)
            if self._totals:
                grant.others_usage.update(self._totals - Counter(self._by_worker.get(node_id, {})))
