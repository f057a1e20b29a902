"""Track network partitions between workers, as reported in their heartbeats. This is soft state.

A *cut* is a pair of workers that cannot reach each other, not even through a third worker. It counts if either one
reports it and the leader still receives heartbeats from both. Dead workers are handled by membership.py.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Collection

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.model import Monotonic
from coordinator.common.model.formatting import format_names
from coordinator.common.model.problem import WorkerProblem
from coordinator.core.machine.state import State

LASTING_S = 3.0
"""Seconds for which two workers must be unable to reach each other before that is reported or affects placement.

The delay ignores a restarting worker, which is briefly unreachable.
"""

Cut = frozenset[str]


class Connectivity:
    """The peers that each worker cannot reach. `responsive` returns the workers with a recent heartbeat."""

    def __init__(self, responsive: Callable[[Monotonic], frozenset[str]]) -> None:
        self._responsive = responsive
        self._unreachable: dict[str, dict[str, Monotonic]] = {}
        """By worker and peer: when the worker first reported that peer as unreachable."""
        self._relayed: dict[str, list[str]] = {}

    def take(self, now: Monotonic, state: State, node_id: str, metrics: NodeMetrics) -> bool:
        """Record the peers that a heartbeat reports as unreachable. Return whether `avoided` may have changed."""
        old = self._unreachable.pop(node_id, {})
        self._relayed.pop(node_id, None)
        if metrics.unreachable_peers or metrics.relayed_peers:
            ids = {node.grpc_address: node.id for node in state.nodes.values() if node.is_serving}
            names = [ids[each] for each in metrics.unreachable_peers if each in ids]
            self._unreachable[node_id] = {name: old.get(name, now) for name in names}
            self._relayed[node_id] = [ids[each] for each in metrics.relayed_peers if each in ids]
        # A hundred instances may report one worker that is down, and none of them affects placement.
        return bool(old) and not _is_stateless(state, node_id)

    def cuts(self, now: Monotonic, lasting_s: float = 0) -> set[Cut]:
        """Return the pairs of responsive workers that have been unable to reach each other for at least `lasting_s`."""
        responsive = self._responsive(now) if self._unreachable else frozenset()
        return {
            frozenset((node_id, peer))
            for node_id, peers in self._unreachable.items()
            for peer, since in peers.items()
            if now >= since + lasting_s and node_id in responsive and peer in responsive and peer != node_id
        }

    def avoided(self, now: Monotonic, state: State) -> frozenset[str]:
        """Return the workers that must not receive shard copies.

        Of the two workers in a cut, this is the one that is part of more cuts. In a tie, neither is avoided.
        """
        cuts = [cut for cut in self.cuts(now, LASTING_S) if not any(_is_stateless(state, each) for each in cut)]
        counts = Counter(name for cut in cuts for name in cut)
        return frozenset(name for cut in cuts for name in cut if counts[name] > min(counts[each] for each in cut))

    def problems(self, now: Monotonic) -> tuple[WorkerProblem, ...]:
        """Return a warning for each worker that lacks a direct connection to others."""
        advice = "check the network and the firewall for their gRPC and peer ports"
        cuts, found = self.cuts(now, LASTING_S), []
        while cuts:
            counts = Counter(name for cut in cuts for name in cut)
            worst = max(sorted(counts), key=counts.__getitem__)
            peers = sorted(name for cut in cuts if worst in cut for name in cut - {worst})
            text = f"{worst} is cut off from {format_names(peers)}, although the masters reach them"
            found.append(WorkerProblem(code="cut_off", worker_ids=(worst,), text=text, advice=advice))
            cuts = {cut for cut in cuts if worst not in cut}
        for node_id, peers in sorted(self._relayed.items()):
            if peers and node_id in self._responsive(now):
                text = f"{node_id} reaches {format_names(peers)} only through another worker"
                found.append(WorkerProblem(code="relayed", worker_ids=(node_id,), text=text, advice=advice))
        return tuple(found)


def best_group(replicas: Collection[str], primary: str, cuts: Collection[Cut]) -> set[str]:
    """Return the largest group of replicas that reach one another.

    Ties go to the group whose members are part of the fewest cuts, and then to the one that contains the primary.
    """
    counts = Counter(name for cut in cuts for name in cut)
    groups = (
        set(group)
        for size in range(len(replicas) + 1)
        for group in itertools.combinations(sorted(replicas), size)
        if not any(cut.issubset(group) for cut in cuts)
    )
    return max(groups, key=lambda group: (len(group), -sum(counts[name] for name in group), primary in group))


def _is_stateless(state: State, node_id: str) -> bool:
    return node_id not in state.nodes or state.nodes[node_id].is_stateless
