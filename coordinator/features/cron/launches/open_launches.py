"""In-memory indexes of unfinished launches, derived from the replicated state.

Invariant: each key is in `_by_job` and in exactly one of `_by_worker` (assigned) and `_waiting` (unassigned).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from typing import TypeAlias

from coordinator.common.model import WallMs
from coordinator.common.model.cron import Launch, LaunchState
from coordinator.core.machine.state import State
from coordinator.features.cron.machine.tables import LAUNCHES, LaunchKey, job_of_launch

_Priority: TypeAlias = tuple[int, WallMs, LaunchKey]
"""(priority class, due time, launch key). Smaller values go first."""


class OpenLaunches:
    """Unfinished launches by job and by worker. The caller keeps the index in sync with the state."""

    def __init__(self) -> None:
        self._by_job: dict[str, set[WallMs]] = {}
        self._waiting: dict[str, set[WallMs]] = {}
        self._by_worker: dict[str, set[LaunchKey]] = {}
        self._worker_of: dict[LaunchKey, str] = {}

    def put(self, launch: Launch) -> None:
        """Insert or update an unfinished launch."""
        key = launch.key
        self.drop(key)
        self._by_job.setdefault(key[0], set()).add(key[1])
        if launch.state is LaunchState.WAITING:
            self._waiting.setdefault(key[0], set()).add(key[1])
        else:
            self._by_worker.setdefault(launch.worker, set()).add(key)
            self._worker_of[key] = launch.worker

    def drop(self, key: LaunchKey) -> None:
        """Remove a launch if present."""
        _discard(self._by_job, key[0], key[1])
        _discard(self._waiting, key[0], key[1])
        worker = self._worker_of.pop(key, None)
        if worker is not None:
            _discard(self._by_worker, worker, key)

    def of_job(self, job_id: str) -> list[LaunchKey]:
        """Return the job's launch keys, by scheduled time."""
        return [(job_id, scheduled_at_ms) for scheduled_at_ms in sorted(self._by_job.get(job_id, ()))]

    def waiting_of_job(self, job_id: str) -> list[LaunchKey]:
        """Return the keys of the job's WAITING launches, by scheduled time."""
        return [(job_id, scheduled_at_ms) for scheduled_at_ms in sorted(self._waiting.get(job_id, ()))]

    def of_worker(self, node_id: str) -> list[LaunchKey]:
        """Return the sorted keys of the launches assigned to a worker."""
        return sorted(self._by_worker.get(node_id, ()))

    def launches(self, state: State, job_id: str) -> list[Launch]:
        """Return the job's unfinished launches, by scheduled time."""
        return list(_unfinished(state, self.of_job(job_id)))


def sort_by_priority(state: State, keys: Iterable[LaunchKey]) -> list[LaunchKey]:
    """Sort launches by priority class, then due time, omitting deleted ones."""
    known = [key for key in keys if key in LAUNCHES.of(state)]
    return sorted(known, key=lambda key: _priority(state, key))


class StarvedLaunches:
    """A priority queue of launches that are ready to start but have no worker slot."""

    def __init__(self) -> None:
        self._in_order: list[_Priority] = []
        self._priorities: dict[LaunchKey, _Priority] = {}

    def __len__(self) -> int:
        return len(self._in_order)

    def __iter__(self) -> Iterator[LaunchKey]:
        """Iterate over a snapshot in priority order, so that the caller may modify the queue."""
        return (key for _, _, key in tuple(self._in_order))

    def add(self, state: State, key: LaunchKey) -> None:
        """Insert or reposition a launch using its job's current priority."""
        self.discard(key)
        priority = self._priorities[key] = _priority(state, key)
        insort(self._in_order, priority)

    def discard(self, key: LaunchKey) -> None:
        """Remove a launch if present."""
        priority = self._priorities.pop(key, None)
        if priority is not None:
            del self._in_order[bisect_left(self._in_order, priority)]


def _priority(state: State, key: LaunchKey) -> _Priority:
    return (job_of_launch(state, key[0]).spec.priority_class, LAUNCHES.of(state)[key].due_ms, key)


def _unfinished(state: State, keys: Iterable[LaunchKey]) -> Iterable[Launch]:
    return (
        launch for key in keys if (launch := LAUNCHES.of(state).get(key)) is not None and not launch.state.has_ended
    )


def _discard[Member](sets: dict[str, set[Member]], name: str, member: Member) -> None:
    members = sets.get(name)
    if members is not None:
        members.discard(member)
        if not members:
            del sets[name]
