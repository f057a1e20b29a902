"""Compare the workers' probes of their disks and links (worker_agent/cluster/telemetry/speed.py). Pure.

A worker's share of a commit is one round trip and one sync, so those two are compared. A busy process measures long
times on a good disk and network, and taking it out would only add load. Two rules exclude that:

- A worker's times are reduced by what the lateness of its own timers can explain. That ends once it is marked as
  slow, because overload would then look like a recovery.
- A link is only as slow as the better of the reports from its two ends. Once one end is marked as slow, only its report
  counts. Only its pings are padded, and an idle low-bandwidth link answers the other workers' small pings at once.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import dataclass

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.model import Node
from coordinator.common.model.formatting import format_names
from coordinator.common.model.outliers import is_outlier

LATE_STEPS_PER_PROBE = 3
"""The multiple of a worker's timer lateness that is subtracted from its disk and network probe times.

A probe passes through the event loop up to this many times, and may be as late as a timer each time.
"""

Pair = frozenset[str]


@dataclass(frozen=True, slots=True)
class Finding:
    """A slow worker."""

    node_id: str
    reason: str
    """A message for operators that names the slow disk or network links, with the measured and the usual latency."""
    slow_links: int = 0


def find_slow_workers(reports: Mapping[Node, NodeMetrics], floor_ms: float) -> list[Finding]:
    """Return the workers that are much slower than their peers, those with slow disks first."""
    disks = _slow_disks(reports, floor_ms)
    links = _slow_links(reports, floor_ms)
    named = {finding.node_id for finding in disks}
    return [*disks, *(finding for finding in links if finding.node_id not in named)]


def _allowance_ms(node: Node, metrics: NodeMetrics) -> float:
    """Return how much of a probe's time is put down to the worker's own load."""
    return 0.0 if node.is_slow else LATE_STEPS_PER_PROBE * metrics.probe_lateness_ms


def _slow_disks(reports: Mapping[Node, NodeMetrics], floor_ms: float) -> list[Finding]:
    syncs_ms = {node.id: metrics.sync_ms for node, metrics in reports.items() if metrics.sync_ms > 0}
    allowances_ms = {node.id: _allowance_ms(node, metrics) for node, metrics in reports.items()}
    found = []
    machines = {node.id: node.machine for node in reports}
    for name in sorted(name for name, sync_ms in syncs_ms.items() if sync_ms > floor_ms):
        others_ms = [sync_ms for other, sync_ms in syncs_ms.items() if machines[other] != machines[name]]
        if is_outlier(syncs_ms[name] - allowances_ms[name], others_ms, floor_ms):
            usual_ms = statistics.median_high(others_ms)
            reason = f"its disk takes {syncs_ms[name]:.0f} ms to sync, and the others' {usual_ms:.0f} ms"
            found.append(Finding(name, reason))
    return found


def _slow_links(reports: Mapping[Node, NodeMetrics], floor_ms: float) -> list[Finding]:
    ids = {node.grpc_address: node.id for node in reports}
    machines = {node.id: node.machine for node in reports}
    out = {node.id for node in reports if node.is_slow}
    trips_ms: dict[Pair, float] = {}
    unexplained_ms: dict[Pair, list[float]] = {}
    for node, metrics in reports.items():
        for address, trip_ms in metrics.round_trips_ms.items():
            peer_id = ids.get(address)
            if peer_id and machines[peer_id] != node.machine and peer_id not in out:
                pair = frozenset((node.id, peer_id))
                trips_ms[pair] = min(trip_ms, trips_ms.get(pair, trip_ms))
                unexplained_ms.setdefault(pair, []).append(trip_ms - _allowance_ms(node, metrics))
    suspects_ms = {
        pair: min(times_ms)
        for pair, times_ms in unexplained_ms.items()
        if (len(times_ms) == 2 or pair & out) and min(times_ms) > floor_ms
    }
    found = []
    for name in sorted({name for pair in suspects_ms for name in pair}):
        here = {other for other, machine in machines.items() if machine == machines[name]}
        others_ms = [trip_ms for pair, trip_ms in trips_ms.items() if here.isdisjoint(pair)]
        slow = [
            pair for pair, own_ms in suspects_ms.items() if name in pair and is_outlier(own_ms, others_ms, floor_ms)
        ]
        if slow:
            peers = format_names(sorted(peer for pair in slow for peer in pair - {name}))
            worst_ms = max(trips_ms[pair] for pair in slow)
            usual_ms = statistics.median_high(others_ms)
            reason = f"its link to {peers} takes {worst_ms:.0f} ms for a round trip, and the others' {usual_ms:.0f} ms"
            found.append(Finding(name, reason, slow_links=len(slow)))
    return _without_victims(found, set(suspects_ms), out)


def _without_victims(found: list[Finding], slow_pairs: set[Pair], out: set[str]) -> list[Finding]:
    """Return the findings that remain when each slow network link is blamed on only one of its two workers.

    The blame goes to the worker that is already marked as slow (in `out`), or else to the one with more slow links.
    """
    causes = []
    for finding in sorted(found, key=lambda each: (each.node_id not in out, -each.slow_links)):
        own = {pair for pair in slow_pairs if finding.node_id in pair}
        if own:
            causes.append(finding)
            slow_pairs = slow_pairs - own
    return causes
