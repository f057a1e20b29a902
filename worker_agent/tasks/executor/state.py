"""Commit a task's state changes exactly once.

Invariant: the changes are applied if and only if the task's completion marker is created, in one atomic write to the
user's shard. Any other attempt finds the marker or conflicts with it, and reports the result stored in it.

A marker is deleted only after the dispatcher has stored the result and no write of an older attempt can be in flight.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Mapping

from coordinator.api.v1.state_pb2 import Item, ReadRequest, ScanRequest, WriteRequest
from coordinator.client import AsyncClusterClient
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, Expired, TaskNotFound, VersionConflict
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.rpc.retry import may_retry
from coordinator.features.tasks import model
from coordinator.features.tasks.settings import TaskSettings

MARKER_MARGIN_S = 30.0
"""How long a marker outlives the lease. A write that was sent under the lease times out well within this."""
RETRY_S = 0.2
DELETES_MAX = 200
"""Markers deleted concurrently."""
SWEEP_EVERY = 16
"""One in this many deletions also looks for markers of that user that a dead worker left behind."""


class TaskState:
    """Reads and commits user state for the attempts of one instance."""

    def __init__(self, cluster: AsyncClusterClient, settings: TaskSettings, clock: Clock) -> None:
        self._cluster = cluster
        self._settings = settings
        self._clock = clock
        self._acked: deque[tuple[float, str, str]] = deque()
        """Deletion time, user and key of each marker whose result is stored."""
        self._deletions = itertools.count()

    async def read(self, user: str, key: str) -> Item:
        """Return a key's item, with version 0 if it does not exist."""
        response = await self._cluster.state.send(ReadRequest(user=user, keys=[key], include_hidden=True))
        return next(iter(response.items), Item())

    async def commit(
        self,
        user: str,
        marker: str,
        result: str,
        writes: Mapping[str, str | None],
        reads: Mapping[str, Item],
        has_lease: Callable[[], bool],
    ) -> str:
        """Apply the writes unless another attempt has committed. Return the result of the attempt that did.

        Raises:
            VersionConflict: A written key has changed since it was read.
            Expired: The lease ended. The next attempt finds out whether the write was applied.
            CoordinatorError: The write was refused.
        """
        request = WriteRequest(user=user, request_id=new_request_id(), include_hidden=True)
        request.mutations.add(key=marker, put=result.encode(), expected_version=0)
        for key, value in writes.items():
            mutation = request.mutations.add(key=key, expected_version=reads[key].version if key in reads else None)
            if value is None:
                mutation.delete = True
            else:
                mutation.put = value.encode()
        while has_lease():
            try:
                try:
                    await self._cluster.state.send(request)
                    return result
                except VersionConflict as conflict:
                    if conflict.key == marker and (found := await self.read(user, marker)).version:
                        return found.value.decode()
                    raise
            except CoordinatorError as error:
                if not may_retry(error):
                    raise
            await asyncio.sleep(RETRY_S)
        raise Expired("the lease expired before the state changes were confirmed")

    def release_marker(self, user: str, marker: str) -> None:
        """Schedule a marker's deletion. Call this once the task's result is durable."""
        self._acked.append((self._clock.monotonic() + self._settings.lease_s + MARKER_MARGIN_S, user, marker))

    async def delete_markers(self) -> None:
        """Delete the markers that are due."""
        now_s = self._clock.monotonic()
        while self._acked and self._acked[0][0] <= now_s:
            by_user = defaultdict(set)
            for _ in range(DELETES_MAX):
                if self._acked and self._acked[0][0] <= now_s:
                    _due_s, user, marker = self._acked.popleft()
                    by_user[user].add(marker)
            await asyncio.gather(*itertools.starmap(self._delete, by_user.items()))

    async def _delete(self, user: str, markers: set[str]) -> None:
        if next(self._deletions) % SWEEP_EVERY == 0:
            markers |= await self._find_orphans(user)
        request = WriteRequest(user=user, include_hidden=True, request_id=new_request_id())
        for marker in markers:
            request.mutations.add(key=marker, delete=True)
        try:
            await self._cluster.state.send(request)
        except CoordinatorError:
            for marker in markers:
                self.release_marker(user, marker)

    async def _find_orphans(self, user: str) -> set[str]:
        """Return old markers whose tasks no longer exist. Age alone is not enough, because tasks can be delayed."""
        age_s = self._settings.result_ttl_s + self._settings.lease_s + MARKER_MARGIN_S
        newest = model.marker_key("", self._clock.wall_ms() - int(1000 * age_s))
        orphans = set()
        with contextlib.suppress(CoordinatorError):
            scan = ScanRequest(user=user, prefix=model.MARKER_PREFIX, include_hidden=True)
            for item in (await self._cluster.state.send(scan)).items:
                if item.key >= newest:
                    break
                try:
                    await self._cluster.task_router.get(item.key.rpartition("/")[2])
                except TaskNotFound:
                    orphans.add(item.key)
        return orphans
