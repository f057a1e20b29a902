"""Remember the workers that were refused because their data belongs to another cluster id. Soft state of a leader.

This is how masters that have lost their data appear: they bootstrap a new cluster, and every worker has the old one's
id. A refused worker exits and may never be restarted, so its one attempt has to explain the cluster's state from then.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.api.v1 import session_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.formatting import format_names
from coordinator.core.control.liveness import ADMITTED
from coordinator.core.machine.state import State

REMEMBERED_S = 3_600.0
"""How long a refusal is reported once other workers hold the shards. The refused one may be a stray, and gone."""
ID_CHARS_MAX = 64


@dataclass(frozen=True, slots=True)
class _Refusal:
    cluster_id: str
    refused_at: Monotonic


class ForeignWorkers:
    """The latest refusal of each shard worker that has not been welcomed since."""

    def __init__(self) -> None:
        self._refusals: dict[str, _Refusal] = {}

    def note(self, now: Monotonic, hello: session_pb2.Hello) -> None:
        """Record a refusal. A stateless worker has no data to save, and is not reported."""
        if not hello.node.is_stateless:
            self._refusals[hello.node.id] = _Refusal(hello.cluster_id[:ID_CHARS_MAX], now)

    def forget(self, node_id: str) -> None:
        """Drop the refusal of a worker that has now joined this cluster."""
        self._refusals.pop(node_id, None)

    def problems(self, now: Monotonic, state: State) -> list[str]:
        """Return one message for each other cluster id."""
        if not self._refusals:
            return []
        has_shard_workers = any(node.state in ADMITTED and not node.is_stateless for node in state.nodes.values())
        workers_by_cluster: dict[str, list[str]] = {}
        for node_id, refusal in sorted(self._refusals.items()):
            if not has_shard_workers or now - refusal.refused_at < REMEMBERED_S:
                workers_by_cluster.setdefault(refusal.cluster_id, []).append(node_id)
        return [
            f"refused {format_names(workers)}, whose data belongs to cluster {cluster_id}, because the masters are "
            f"cluster {state.cluster_id}; if the masters have lost their data, keep the workers' and run `clusterctl "
            "restore masters` (see tools/docs/operate/recovery.md#quorum-is-lost); after a restore, start each worker "
            "with the --accept-cluster option that the restore printed"
            for cluster_id, workers in workers_by_cluster.items()
        ]
