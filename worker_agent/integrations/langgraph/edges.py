"""Compare the order of a graph's nodes in two versions of an app. Pure.

LangGraph resumes at a node, and follows the edges that the graph has now. If a deployment has moved another node from
one side of it to the other, that node would be skipped or run twice. So each checkpoint has the edges of its graph.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypeAlias

from langgraph.pregel._write import ChannelWrite, ChannelWriteEntry

Edges: TypeAlias = dict[str, list[str]]
"""The nodes that can follow each node. A conditional edge or a `Command` counts only if it declares its targets."""


def edges_of(nodes: Mapping[str, Any]) -> Edges:
    """Return the edges between the nodes of a compiled graph."""
    triggered_by = defaultdict[str, set[str]](set)
    for name, node in nodes.items():
        for channel in node.triggers:
            triggered_by[channel].add(name)
    edges = {}
    for name, node in nodes.items():
        successors = {each for channel in _written_channels(node) for each in triggered_by[channel]}
        edges[name] = sorted(successors)
    return edges


def _written_channels(node: Any) -> Iterator[str]:
    for writer in node.writers:
        if isinstance(writer, ChannelWrite):
            yield from (each.channel for each in writer.writes if isinstance(each, ChannelWriteEntry))
        for channel, _value, _label in ChannelWrite.get_static_writes(writer) or ():
            yield channel


def find_swapped(node: str, *, old: Edges, new: Edges) -> str | None:
    """Return a node that came before `node` and now comes after it, or the reverse."""
    for other in sorted(old.keys() & new.keys()):
        has_moved_behind = _is_before(old, other, node) and _is_before(new, node, other)
        has_moved_ahead = _is_before(old, node, other) and _is_before(new, other, node)
        if has_moved_behind or has_moved_ahead:
            return other
    return None


def _is_before(edges: Edges, first: str, second: str) -> bool:
    return _can_lead_to(edges, first, second) and not _can_lead_to(edges, second, first)


def _can_lead_to(edges: Edges, first: str, second: str) -> bool:
    """Return whether a run can reach `second` for the first time by way of `first`. This also orders a loop's nodes."""
    # Besides START, these are the targets that a conditional edge or a `Command` has not declared.
    entries = edges.keys() - {each for successors in edges.values() for each in successors}
    return first in _reachable(edges, entries, without=second) and second in _reachable(edges, [first])


def _reachable(edges: Edges, starts: Iterable[str], without: str = "") -> set[str]:
    found = set()
    unvisited = list(starts)
    while unvisited:
        name = unvisited.pop()
        if name != without and name not in found:
            found.add(name)
            unvisited += edges[name]
    return found
