"""Balance primaries among the workers that already hold each shard, without copying data.

Workers form a graph in which each shard has an edge from its primary to each other replica. An overloaded worker hands
off a primary along the shortest path to a worker with room, found by breadth-first search. This is the path-reversal
algorithm for orienting a graph with minimum maximum degree.

Nothing moves while all workers are within their bands, so small differences cannot cause oscillation.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping

from coordinator.common.model import MoveKind, Shard
from coordinator.core.placement.projection import Projection
from coordinator.core.placement.shares import Band

Edge = tuple[int, str, str]
"""A transfer of a shard's primary role between two workers: (shard id, old primary, new primary)."""


class TransferGraph:
    """The possible primary transfers. With `once`, each shard is transferred at most once, as a plan requires."""

    def __init__(
        self, roles: Mapping[int, tuple[str, tuple[str, ...]]], bands: Mapping[str, Band], *, once: bool
    ) -> None:
        """Build the graph from {shard id: (primary, holders)}. Workers without a band are ignored."""
        self._bands = bands
        self._once = once
        self._primary = {shard_id: primary for shard_id, (primary, _) in roles.items()}
        self._holders = {shard_id: holders for shard_id, (_, holders) in roles.items()}
        self._held: dict[str, list[int]] = {name: [] for name in bands}
        for shard_id, holders in self._holders.items():
            for name in holders:
                if name in self._held:
                    self._held[name].append(shard_id)

    def balance(self, load: Counter[str], on_transfer: Callable[[Edge], None]) -> None:
        """Transfer primaries until every worker is within its band or no transfer helps.

        `on_transfer` must update `load`, the number of primaries per worker.
        """
        bands = self._bands
        for name in sorted(bands):
            while load[name] > bands[name].high:
                path = self._search(name, self._out_of, lambda end: load[end] < bands[end].middle)
                path = path or self._search(name, self._out_of, lambda end: load[end] < bands[end].high)
                if not path:
                    break
                self._apply(path, on_transfer)
        for name in sorted(bands):
            while load[name] < bands[name].low:
                path = self._search(name, self._into, lambda end: load[end] > bands[end].middle)
                path = path or self._search(name, self._into, lambda end: load[end] > bands[end].low)
                if not path:
                    break
                self._apply(path, on_transfer)

    def _apply(self, path: list[Edge], on_transfer: Callable[[Edge], None]) -> None:
        for edge in path:
            on_transfer(edge)
            if self._once:
                del self._primary[edge[0]]
            else:
                self._primary[edge[0]] = edge[2]

    def _out_of(self, name: str) -> Iterable[tuple[str, Edge]]:
        """Yield the possible transfers from `name`."""
        for shard_id in self._held[name]:
            if self._primary.get(shard_id) == name:
                for other in self._holders[shard_id]:
                    if other != name and other in self._held:
                        yield other, (shard_id, name, other)

    def _into(self, name: str) -> Iterable[tuple[str, Edge]]:
        """Yield the possible transfers to `name`."""
        for shard_id in self._held[name]:
            primary = self._primary.get(shard_id, name)
            if primary != name and primary in self._held:
                yield primary, (shard_id, primary, name)

    def _search(
        self, start: str, neighbours: Callable[[str], Iterable[tuple[str, Edge]]], is_end: Callable[[str], bool]
    ) -> list[Edge]:
        """Return the edges of a shortest path from `start` to a worker that satisfies `is_end`; empty if none."""
        parents: dict[str, tuple[str, Edge]] = {}
        queue = deque([start])
        while queue:
            name = queue.popleft()
            for other, edge in neighbours(name):
                if other == start or other in parents:
                    continue
                parents[other] = (name, edge)
                if is_end(other):
                    path = []
                    while other != start:
                        other, edge = parents[other]
                        path.append(edge)
                    return path
                queue.append(other)
        return []


def transfer(projection: Projection) -> None:
    """Plan the transfers that bring every worker's primary count into its band."""
    load = projection.primaries
    bands = {name: band for name, band in projection.primary_bands.items() if name not in projection.constrained}
    if all(band.low <= load[name] <= band.high for name, band in bands.items()):
        return
    shards: dict[int, Shard] = {}
    for shard in projection.movable_shards():
        if len(shard.in_sync) > 1 and shard.primary in bands and not projection.in_cooldown(shard):
            shards[shard.id] = shard

    def on_transfer(edge: Edge) -> None:
        shard_id, source, target = edge
        name = source if load[source] > bands[source].fair else target
        reason = f"{name} is primary of {load[name]} shards, its fair share is {bands[name].fair:.1f}"
        projection.add(shards[shard_id], source, target, MoveKind.TRANSFER, reason)

    roles = {shard_id: (shard.primary, shard.in_sync) for shard_id, shard in shards.items()}
    TransferGraph(roles, bands, once=True).balance(load, on_transfer)
