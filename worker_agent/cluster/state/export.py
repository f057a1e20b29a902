"""Read all users of a shard for a backup.

One corrupt row must not cost everybody their backup. So a read that fails is repeated in smaller pieces, and each piece
that is still unreadable is reported as a gap.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from coordinator.api.v1.state_pb2 import ExportGap, ExportUsersResponse, Item, ScanRequest, UserItems
from coordinator.common.model import key_hash
from coordinator.common.model.errors import CorruptData
from worker_agent.cluster.state import writes
from worker_agent.cluster.storage.interface import Reader

BATCH_ITEMS = 256
BATCH_BYTES = 256 << 10
"""Number of items and size at either of which an export batch ends.

Batches are built on the event loop, so they must be small.
"""

_Piece = UserItems | ExportGap


class ShardExport:
    """Exports a snapshot of a shard whose range ends before `hi`. `on_corruption` may raise to end the export."""

    def __init__(self, snapshot: Reader, hi: int, on_corruption: Callable[[CorruptData], None]) -> None:
        self._snapshot = snapshot
        self._hi = hi
        self._on_corruption = on_corruption

    def batches(self, from_hash: int) -> Iterator[ExportUsersResponse]:
        """Yield batches with the rows of all users whose key hash is at least `from_hash`."""
        batch = ExportUsersResponse()
        items = size_bytes = 0
        for piece in self._read_users(from_hash):
            if isinstance(piece, ExportGap):
                batch.gaps.append(piece)
            else:
                batch.users.append(piece)
                items += max(1, len(piece.items))
            size_bytes += piece.ByteSize()
            if items >= BATCH_ITEMS or size_bytes >= BATCH_BYTES:
                yield batch
                batch = ExportUsersResponse()
                items = size_bytes = 0
        batch.through_hash = self._hi - 1
        yield batch

    def _read_users(self, from_hash: int) -> Iterator[_Piece]:
        after = ""
        limit = BATCH_ITEMS
        while from_hash < self._hi:
            try:
                users = self._snapshot.users(after, limit, from_hash)
            except CorruptData as error:
                self._on_corruption(error)
                if limit == 1:
                    yield ExportGap()
                    from_hash = self._next_readable_hash(from_hash)
                    after = ""
                limit = 1
                continue
            if not users:
                return
            for user in users:
                yield from self._read_user(user)
            after = users[-1]
            from_hash = key_hash(after)

    def _next_readable_hash(self, unreadable: int) -> int:
        """Return a key hash just past the corrupt range at `unreadable`, from which users can be listed again."""
        step = 1
        while not self._is_readable(unreadable + step):
            unreadable += step
            step *= 2
        while step > 1:
            step //= 2
            if not self._is_readable(unreadable + step):
                unreadable += step
        return unreadable + 1

    def _is_readable(self, from_hash: int) -> bool:
        try:
            if from_hash < self._hi:
                self._snapshot.users("", 1, from_hash)
        except CorruptData:
            return False
        return True

    def _read_user(self, user: str) -> Iterator[_Piece]:
        found = 0
        try:
            for piece in self._read_pages(user):
                found += 1 if isinstance(piece, ExportGap) else len(piece.items)
                yield piece
            expected = self._snapshot.size(user).keys
            if found != expected:
                raise CorruptData(f"the store is corrupt: user {user!r} has {found} keys, expected {expected}")
        except CorruptData as error:
            self._on_corruption(error)
            yield ExportGap(user=user)

    def _read_pages(self, user: str) -> Iterator[_Piece]:
        request = ScanRequest(user=user, limit=writes.SCAN_ITEMS_MAX, include_hidden=True)
        while True:
            try:
                page = writes.scan(request, self._snapshot)
            except CorruptData as error:
                self._on_corruption(error)
                yield from self._read_rows(user, request.from_key)
                return
            yield UserItems(user=user, items=page.items)
            if not page.next_key:
                return
            request.from_key = page.next_key

    def _read_rows(self, user: str, from_key: str) -> Iterator[_Piece]:
        """Read one row at a time. Raises CorruptData if the next key is unreadable."""
        while True:
            keys = self._snapshot.keys(user, 1, "", from_key)
            if not keys:
                return
            key = keys[0]
            if key < from_key:  # Going on would never end.
                raise CorruptData(f"the store is corrupt: the keys of user {user!r} are out of order")
            try:
                rows = self._snapshot.get(user, keys)
            except CorruptData:
                rows = []
            if rows:
                yield UserItems(user=user, items=[Item(key=key, value=rows[0].value, version=rows[0].version)])
            else:
                yield ExportGap(user=user, key=key)
            from_key = key + "\0"
