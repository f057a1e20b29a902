"""Rows under a system key, replicated like any user's state, for the quota ledger.

A commit is one unconditional log record. The shard's epoch keeps a former primary from writing. The fence row covers
the remaining case, in which the shard moved away and back and another writer was active in between. The shard is looked
up for every call, so a store stays open across splits and merges.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from coordinator.common.model import key_hash
from coordinator.common.model.errors import CorruptData, NotPrimary, TooFewReplicas
from worker_agent.cluster.state.interface import Elsewhere, HostedShard, ShardHost
from worker_agent.cluster.state.writes import encode_record
from worker_agent.cluster.storage.interface import Reader

FENCE_ROW = "~fence"


def locate_primary(host: ShardHost, place: int) -> HostedShard:
    """Return the shard of a key hash if this worker is its primary. Raises NotPrimary."""
    shard = host.locate(place)
    if isinstance(shard, Elsewhere) or not shard.is_primary:
        message = f"shard {shard.shard_id} has another primary: {shard.primary.node_id or 'unknown'}"
        raise NotPrimary(message, shard.primary.node_id, shard.primary.address, shard.shard_id)
    if shard.restoring_from:
        raise NotPrimary(f"shard {shard.shard_id} is being restored from a backup; wait until it is loaded")
    return shard


class EmbeddedStore:
    """A durable ordered map with one fenced writer, on the local primary of a system key.

    Keys are ASCII. Reads may overlap a commit; commits never do. Methods raise the shard's errors.
    """

    def __init__(self, host: ShardHost, system_key: str) -> None:
        self._host = host
        self._key = system_key
        self._fence = 0

    async def stored_fence(self) -> int:
        """Return the fencing token that the latest writer passed to `open`, or 0 if there has been no writer."""
        return self._read_fence(await self._readable_shard())

    async def confirm(self) -> None:
        """Raise NotPrimary unless this object is still the writer."""
        self._check_fence(await self._readable_shard())

    async def open(self, fence: int) -> None:
        """Become the only writer by storing `fence`, a fencing token. Raises NotPrimary if a higher one is stored."""
        shard = await self._readable_shard()
        if self._read_fence(shard) > fence:
            raise NotPrimary("a newer writer has opened the store")
        self._fence = fence
        await self._write(shard, {FENCE_ROW: b"%d" % fence})

    async def commit(self, rows: Mapping[str, bytes | None]) -> None:
        """Write rows atomically; None deletes a row. A commit that raises may have been applied."""
        shard = await self._readable_shard()
        self._check_fence(shard)
        await self._write(shard, rows)

    async def read(self, keys: Sequence[str]) -> list[bytes | None]:
        """Return the value of each key, or None if it does not exist."""
        items = _read(await self._readable_shard(), lambda reader: reader.get(self._key, keys))
        values = {item.key: item.value for item in items}
        return [values.get(key) for key in keys]

    async def scan(self, prefix: str, after: str, limit: int) -> list[tuple[str, bytes]]:
        """Return up to `limit` rows whose keys have the prefix and are greater than `after`, in key order."""
        items = _read(await self._readable_shard(), lambda reader: reader.scan(self._key, after + "\0", prefix, limit))
        return [(item.key, item.value) for item in items if item.key != FENCE_ROW]

    async def _readable_shard(self) -> HostedShard:
        while not (shard := locate_primary(self._host, key_hash(self._key))).is_serving:
            await self._host.changed()
        if not shard.may_read():
            await shard.barrier()
        return shard

    def _read_fence(self, shard: HostedShard) -> int:
        items = _read(shard, lambda reader: reader.get(self._key, [FENCE_ROW]))
        return int(items[0].value) if items else 0

    def _check_fence(self, shard: HostedShard) -> None:
        if self._read_fence(shard) != self._fence:
            raise NotPrimary("another writer has opened the store")

    async def _write(self, shard: HostedShard, rows: Mapping[str, bytes | None]) -> None:
        self._check_replicas(shard)
        if shard.in_sync_count < 2:
            # A record that cannot be applied to the last copy would stop the shard for all its users.
            _read(shard, lambda reader: reader.check_readable(self._key, rows))
        await shard.submit(encode_record(self._key, rows))
        self._check_replicas(shard)

    def _check_replicas(self, shard: HostedShard) -> None:
        if shard.in_sync_count < shard.min_in_sync:
            raise TooFewReplicas(
                f"shard {shard.shard_id} has {shard.in_sync_count} in-sync replicas, but "
                f"state.min_in_sync is {shard.min_in_sync}; wait until it is repaired"
            )


def _read[T](shard: HostedShard, query: Callable[[Reader], T]) -> T:
    try:
        if shard.reader is not None:
            return query(shard.reader)
    except CorruptData as error:
        if not shard.report_corruption(error):
            raise
    raise NotPrimary(f"shard {shard.shard_id} stopped serving")
