"""Garbage-collect the blobs in this worker's primary shards that have no *holder*: no state key or task uses them.

A blob that has been idle for `blobs.grace_s` and has no holder is first marked. From then on no key can begin to refer
to it (state/references.py), and a task can only hold it by opening it, which removes the mark. It is deleted if it
still has its mark and no holder another `grace_s` later. So a holder that appears at any moment either is seen or is
refused. When in doubt, as when a task's owner does not answer, the blob stays.

A blob that links to others holds them until it is marked, and keeps them from being deleted until it is deleted itself.
Links are read after the mark that a deletion rests on, and a new link removes that mark.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress

from coordinator.api.v1.blob_pb2 import BlobHead, BlobHolder
from coordinator.api.v1.state_pb2 import Item, Mutation
from coordinator.common.model.errors import CoordinatorError, VersionConflict
from coordinator.common.model.keys import BLOB_PREFIX
from coordinator.features.blobs.layout import HEAD, HOLDER, TRASH
from coordinator.features.blobs.reference import parse_reference
from worker_agent.data.blobs.store import PAGE_ROWS, BlobRows
from worker_agent.data.state.interface import HostedShard, serving_reader

INTERVAL_S_MAX = 60.0
OWNERS_PER_PASS = 50
"""A shard without writes skips one pass for each this many users with blobs, up to `IDLE_PASSES_MAX`."""
IDLE_PASSES_MAX = 60

Released = Callable[[Sequence[BlobHolder]], Awaitable[Collection[int]]]
"""Returns the positions of the holders whose tasks are certain not to need their blobs any more."""

_log = logging.getLogger(__name__)


class BlobCollector:
    """The blob collector of one worker."""

    def __init__(self, shards: Callable[[], Iterable[HostedShard]], rows: BlobRows, released: Released) -> None:
        self._shards = shards
        self._rows = rows
        self._released = released
        self._skips: dict[tuple[int, int, int], float] = {}
        """The passes left to skip, by shard id, epoch and log position. Any write therefore ends the skipping."""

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
        previous, self._skips = self._skips, {}
        for shard in self._shards():
            with suppress(CoordinatorError):
                position = shard.shard_id, shard.epoch, serving_reader(shard).applied()
                if (skips := previous.get(position, 0)) > 0:
                    self._skips[position] = skips - 1
                else:
                    owners = await self._collect_shard(shard)
                    self._skips[position] = min(owners // OWNERS_PER_PASS, IDLE_PASSES_MAX) if owners else math.inf

    async def _collect_shard(self, shard: HostedShard) -> int:
        """Collect one shard, and return how many of its users have blobs."""
        after, count = "", 0
        while owners := serving_reader(shard).users(after, PAGE_ROWS):
            for owner in [each for each in owners if serving_reader(shard).keys(each, 1, BLOB_PREFIX)]:
                count += 1
                with suppress(CoordinatorError):
                    await self._collect_owner(owner)
            after = owners[-1]
            await asyncio.sleep(0)
        return count

    async def _collect_owner(self, owner: str) -> None:
        rows = self._rows
        idle_ms = rows.clock.wall_ms() - round(1000 * rows.settings.grace_s)
        links: dict[str, bool] | None = None
        async for page in rows.pages(owner, HEAD):
            for item in page:
                head, blob_id = BlobHead.FromString(item.value), item.key.removeprefix(HEAD)
                is_held = not head.is_deleted and await self._prune_holders(owner, blob_id, idle_ms)
                is_due, is_linked = not is_held and head.changed_unix_ms <= idle_ms, False
                if is_due and not head.is_deleted:
                    links = await self._links(owner) if links is None else links
                    is_held, is_linked = links.get(blob_id, False), blob_id in links
                    is_due = not is_held
                if head.is_deleted or (head.is_marked and is_due and not is_linked):
                    while await rows.delete_some(owner, blob_id, item.version):
                        pass
                elif is_held if head.is_marked else is_due:
                    await rows.set_marked(owner, blob_id, item.version, is_due)
                await asyncio.sleep(0)
        async for page in rows.pages(owner, TRASH):
            for item in page:
                if int(item.value) <= rows.clock.wall_ms():
                    await rows.delete_object(owner, item)

    async def _links(self, owner: str) -> dict[str, bool]:
        """Return the ids of the blobs that others link to, and whether one of those others is not marked."""
        links: dict[str, bool] = {}
        async for page in self._rows.pages(owner, HEAD):
            for head in (BlobHead.FromString(item.value) for item in page):
                for link in filter(None, map(parse_reference, head.links)):
                    links[link.id] = links.get(link.id, False) or not head.is_marked
                if head.links:
                    await asyncio.sleep(0)
        return links

    async def _prune_holders(self, owner: str, blob_id: str, idle_ms: int) -> bool:
        """Delete the holders that no longer use a blob, and return whether any remains."""
        is_held = False
        async for page in self._rows.pages(owner, f"{HOLDER}{blob_id}/"):
            stale = await self._stale(owner, blob_id, page, idle_ms)
            is_held |= len(stale) < len(page)
            if stale:
                try:
                    deletions = [Mutation(key=each.key, delete=True, expected_version=each.version) for each in stale]
                    await self._rows.write(owner, deletions)
                except VersionConflict:  # One of them holds it again.
                    return True
        return is_held

    async def _stale(self, owner: str, blob_id: str, page: Sequence[Item], idle_ms: int) -> list[Item]:
        stale: list[Item] = []
        tasks: list[tuple[Item, BlobHolder]] = []
        for item in page:
            if (holder := BlobHolder.FromString(item.value)).task_id:
                if holder.opened_unix_ms <= idle_ms:  # A newer one may belong to a task that is about to be queued.
                    tasks.append((item, holder))
                continue
            value = (await self._rows.read(owner, [holder.key])).get(holder.key, Item()).value
            if not (reference := parse_reference(value)) or reference.id != blob_id:
                stale.append(item)
        if tasks:
            stale += [tasks[index][0] for index in await self._released([holder for _, holder in tasks])]
        return stale
