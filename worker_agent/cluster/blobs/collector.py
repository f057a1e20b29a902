"""Garbage-collect the blobs in this worker's primary shards that have no *holder*: no state key or task uses them.

A blob that has been idle for `blobs.grace_s` and has no holder is first marked. From then on no key can begin to refer
to it (state/references.py), and a task can only hold it by opening it, which removes the mark. It is deleted if it
still has its mark and no holder another `grace_s` later. So a holder that appears at any moment either is seen or is
refused. When in doubt, as when a task's owner does not answer, the blob stays.

A blob that links to others holds them until it is marked, and keeps them from being deleted until it is deleted itself.
Links are read after the mark that a deletion rests on, and a new link removes that mark.

A user is *settled* if keys hold all their blobs, directly or through links. Only a write can change that, so a pass
visits just the users who were written to or are not settled. A new primary finds those with blobs in the key index.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial

from coordinator.api.v1.blob_pb2 import BlobHead, BlobHolder
from coordinator.api.v1.state_pb2 import Item, Mutation
from coordinator.common.model.blob_layout import HEAD, HOLDER, TRASH
from coordinator.common.model.errors import CoordinatorError, VersionConflict
from coordinator.common.model.keys import BLOB_PREFIX, key_hash
from coordinator.features.blobs.reference import parse_reference, references_of
from worker_agent.cluster.blobs.store import BlobRows
from worker_agent.cluster.state.interface import HostedShard, serving_reader
from worker_agent.cluster.state.walks import WalkThrottle, walk_index

INTERVAL_S_MAX = 60.0

Released = Callable[[Sequence[BlobHolder]], Awaitable[Collection[int]]]
"""Returns the positions of the holders whose tasks are certain not to need their blobs any more."""

_log = logging.getLogger(__name__)


class _Links:
    """The links between one user's blobs. They are read on first use, because most passes do not need them."""

    def __init__(self, rows: BlobRows, owner: str) -> None:
        self._rows = rows
        self._owner = owner
        self._is_read = False
        self._linked_ids: set[str] = set()
        self._held_ids: set[str] = set()

    async def is_linked(self, blob_id: str) -> bool:
        """Return whether any blob links to this one."""
        await self._read()
        return blob_id in self._linked_ids

    async def is_held(self, blob_id: str) -> bool:
        """Return whether a blob that is not marked links to this one."""
        await self._read()
        return blob_id in self._held_ids

    async def _read(self) -> None:
        if self._is_read:
            return
        async for page in self._rows.pages(self._owner, HEAD):
            for item in page:
                head = BlobHead.FromString(item.value)
                ids = [link.id for link in map(parse_reference, head.links) if link]
                self._linked_ids.update(ids)
                if not head.is_marked:
                    self._held_ids.update(ids)
                if head.links:
                    await asyncio.sleep(0)
        self._is_read = True


class BlobCollector:
    """The blob collector of one worker."""

    def __init__(self, shards: Callable[[], Iterable[HostedShard]], rows: BlobRows, released: Released) -> None:
        self._shards = shards
        self._rows = rows
        self._released = released
        self._unsettled: dict[tuple[int, int], set[str]] = {}
        """The users to visit, by the id and epoch of each shard that has been served since the last pass."""

    async def run(self) -> None:
        """Collect periodically until cancelled."""
        while True:
            await asyncio.sleep(min(INTERVAL_S_MAX, self._rows.settings.grace_s / 2))
            try:
                await self.collect()
            except Exception:
                _log.exception("internal error while collecting blobs")

    async def collect(self) -> None:
        """Make one pass over the shards. What fails is left for the next pass."""
        written = {user: key_hash(user) for user in self._rows.take_written_users()}
        previous = self._unsettled
        self._unsettled = {}  # A shard that does not get its entry back starts again from the key index.
        throttle = WalkThrottle()
        for shard in list(self._shards()):
            if shard.reader is None or shard.restoring_from:
                continue
            term = (shard.shard_id, shard.epoch)
            with suppress(CoordinatorError):
                owners = previous[term] if term in previous else await _owners_with_blobs(shard, throttle)
                owners.update(user for user, hashed in written.items() if shard.lo <= hashed < shard.hi)
                self._unsettled[term] = await self._collect_shard(shard, owners, throttle)

    async def _collect_shard(self, shard: HostedShard, owners: set[str], throttle: WalkThrottle) -> set[str]:
        """Collect the blobs of some users, and return those who are not settled."""
        unsettled = set()
        for owner in sorted(owners):
            if serving_reader(shard).keys(owner, 1, BLOB_PREFIX):
                is_settled = False
                with suppress(CoordinatorError):
                    is_settled = await self._collect_owner(owner)
                if not is_settled:
                    unsettled.add(owner)
            await throttle.step()
        return unsettled

    async def _collect_owner(self, owner: str) -> bool:
        """Collect one user's blobs, and return whether the user is settled."""
        is_settled = True
        rows = self._rows
        idle_ms = rows.clock.wall_ms() - round(1000 * rows.settings.grace_s)
        links = _Links(rows, owner)
        async for page in rows.pages(owner, HEAD):
            for item in page:
                is_settled &= await self._collect_blob(owner, item, links=links, idle_ms=idle_ms)
                await asyncio.sleep(0)
        async for page in rows.pages(owner, TRASH):
            for item in page:
                is_settled = False
                if int(item.value) <= rows.clock.wall_ms():
                    await rows.delete_object(owner, item)
        return is_settled

    async def _collect_blob(self, owner: str, item: Item, *, links: _Links, idle_ms: int) -> bool:
        """Mark, unmark or delete one blob. Return whether it is held in a way that only a write can end."""
        head = BlobHead.FromString(item.value)
        blob_id = item.key.removeprefix(HEAD)
        if head.is_deleted:
            await self._delete(owner, blob_id, item.version)
            return False

        holders = await self._prune_holders(owner, blob_id, idle_ms)
        if not holders and head.changed_unix_ms > idle_ms:  # Its grace period has not ended.
            return False
        if holders or await links.is_held(blob_id):
            if head.is_marked:
                await self._rows.set_marked(owner, blob_id, item.version, False)
            # A task ends in its own time, and may belong to another user.
            return not any(holder.task_id for holder in holders)

        if not head.is_marked:
            await self._rows.set_marked(owner, blob_id, item.version, True)
        elif not await links.is_linked(blob_id):
            await self._delete(owner, blob_id, item.version)
        return False

    async def _delete(self, owner: str, blob_id: str, version: int) -> None:
        while await self._rows.delete_some(owner, blob_id, version):
            pass

    async def _prune_holders(self, owner: str, blob_id: str, idle_ms: int) -> list[BlobHolder]:
        """Delete the holders that no longer use a blob, and return the others."""
        holders: list[BlobHolder] = []
        async for page in self._rows.pages(owner, f"{HOLDER}{blob_id}/"):
            stale = await self._stale(owner, blob_id, page, idle_ms)
            if stale:
                try:
                    deletions = [Mutation(key=each.key, delete=True, expected_version=each.version) for each in stale]
                    await self._rows.write(owner, deletions)
                except VersionConflict:  # One of them holds it again.
                    stale = []
            stale_keys = {each.key for each in stale}
            holders += [BlobHolder.FromString(each.value) for each in page if each.key not in stale_keys]
        return holders

    async def _stale(self, owner: str, blob_id: str, page: Sequence[Item], idle_ms: int) -> list[Item]:
        stale: list[Item] = []
        tasks: list[tuple[Item, BlobHolder]] = []
        for item in page:
            if (holder := BlobHolder.FromString(item.value)).task_id:
                if holder.opened_unix_ms <= idle_ms:  # A newer one may belong to a task that is about to be queued.
                    tasks.append((item, holder))
                continue
            value = (await self._rows.read(owner, [holder.key])).get(holder.key, Item()).value
            if blob_id not in [each.id for each in references_of(value)]:
                stale.append(item)
        if tasks:
            stale += [tasks[index][0] for index in await self._released([holder for _, holder in tasks])]
        return stale


async def _owners_with_blobs(shard: HostedShard, throttle: WalkThrottle) -> set[str]:
    owners = set()
    for prefix in (HEAD, TRASH):
        for entry in walk_index(partial(serving_reader, shard), prefix):
            owners.add(entry.user)
            await throttle.step()
    return owners
