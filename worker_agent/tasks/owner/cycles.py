"""Detect deadlocks: cycles of tasks that wait for each other.

A task waits for the tasks whose results it awaits, a serial task for the head of its line, and a forwarded pipeline
stage for the next one. When a wait lasts long, the task's owner follows these edges through all owners. The owners
answer at different times, so a cycle counts only if a second reading shows it again. The choice of the wait to fail is
deterministic, so all owners agree on it.
"""

from __future__ import annotations

import itertools
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Mapping

from coordinator.api.v1.dispatch_pb2 import TaskStatus

PAGE_TASKS = 500
"""How many statuses `explore` asks for at once. The owners answer all requests of a page concurrently."""


def waiters_of(graph: Mapping[str, TaskStatus]) -> dict[str, list[str]]:
    """Return the reverse edges of a graph: by task id, the ids of the tasks that wait for it."""
    waiters = defaultdict(list)
    for status in graph.values():
        for task_id in status.waits_for:
            waiters[task_id].append(status.id)
    return waiters


def blocked_by(waiters: Mapping[str, list[str]], task_id: str) -> set[str]:
    """Return the tasks that wait for a task, directly or indirectly. A wait for any of them closes a cycle."""
    blocked: set[str] = set()
    unvisited = [task_id]
    while unvisited:
        for waiter in waiters.get(unvisited.pop(), ()):
            if waiter not in blocked:
                blocked.add(waiter)
                unvisited.append(waiter)
    return blocked


def count_edges(graph: Mapping[str, TaskStatus], roots: Iterable[str]) -> dict[str, int]:
    """Return for each root how many waits `explore` has followed from it. A shared one counts for only one root."""
    counts = dict.fromkeys(roots, 0)
    seen = set(counts)
    for root in counts:
        unvisited = [root]
        while unvisited:
            status = graph.get(unvisited.pop())
            awaited = set(status.waits_for) if status else set()
            counts[root] += len(awaited)
            unvisited += awaited - seen
            seen |= awaited
    return counts


def find_cycle(graph: Mapping[str, TaskStatus], waiter: str, awaited: str) -> list[TaskStatus]:
    """Return a shortest cycle through the wait of the task `waiter` for `awaited`, starting with `waiter`, or []."""
    # A breadth-first search from the awaited task. Each path lists the tasks before its key, starting with the waiter.
    paths = {awaited: [waiter]}
    queue = deque([awaited])
    while queue and waiter not in paths:
        task_id = queue.popleft()
        if task_id not in graph:  # Its owner has not answered.
            continue
        for successor in graph[task_id].waits_for:
            if successor not in paths:
                paths[successor] = [*paths[task_id], task_id]
                queue.append(successor)
    return [graph[task_id] for task_id in paths.get(waiter, ())]


def from_victim(cycle: list[TaskStatus]) -> list[TaskStatus]:
    """Rotate a cycle so that it starts with the victim, the task whose wait must fail.

    A task that waits for one that cannot start is preferred, because that blocked task can then be cancelled.
    """
    # Only a task that awaits a result has an attempt in its status, and a wait that can fail.
    rotations = [cycle[at:] + cycle[:at] for at, each in enumerate(cycle) if each.attempt]
    return min(rotations, key=lambda each: (blocked_task(each) is None, each[0].id))


def is_confirmed(cycle: list[TaskStatus], graph: Mapping[str, TaskStatus]) -> bool:
    """Return whether `graph`, the task statuses as read a second time, has the same cycle with the same attempts."""
    successors = cycle[1:] + cycle[:1]
    for earlier, successor in zip(cycle, successors, strict=True):
        later = graph.get(earlier.id)
        if later is None or later.attempt != earlier.attempt or successor.id not in later.waits_for:
            return False
    return True


def blocked_task(cycle: list[TaskStatus]) -> TaskStatus | None:
    """Return the task (or its current pipeline stage) that `cycle[0]` awaits, if it is queued behind a serial task."""
    # Pass over the forwarded stages, which neither await a result nor stand in a line.
    first = next(each for each in cycle[1:] + cycle if each.attempt or each.is_in_line)
    return first if first.is_in_line else None


def describe_cycle(cycle: list[TaskStatus]) -> str:
    """Return the error message for a deadlock, which names the tasks of the cycle in order."""
    links = (f"{each.name} ({each.id}) {'is in line behind' if each.is_in_line else 'waits for'}" for each in cycle)
    return f"{' '.join(links)} {cycle[0].name}; remove one of these waits, for example with ctx.submit"


async def explore(
    read: Callable[[Iterable[str]], Awaitable[dict[str, TaskStatus]]], roots: Iterable[str]
) -> dict[str, TaskStatus]:
    """Return the statuses, by task id, of `roots` and of all tasks that they wait for, directly or indirectly."""
    graph: dict[str, TaskStatus] = {}
    seen: set[str] = set()
    unread = set(roots)
    while unread:
        seen |= unread
        successors: set[str] = set()
        # An id starts with its key hash, so a page of sorted ids concerns few owners.
        for page in itertools.batched(sorted(unread), PAGE_TASKS, strict=False):
            found = await read(page)
            graph |= found
            for status in found.values():
                successors.update(status.waits_for)
        unread = successors - seen
    return graph
