"""Read what an export contains from a user's rows, in a snapshot of a shard or in a backup. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from coordinator.api.v1.blob_pb2 import BlobHead
from coordinator.api.v1.state_pb2 import Item, LogRange
from coordinator.api.v1.thread_pb2 import Thread, ThreadPage, ThreadRow
from coordinator.api.v1.user_pb2 import ExportUserResponse
from coordinator.apps.threads import model as threads
from coordinator.common.model.blob_layout import HEAD
from coordinator.common.model.errors import CorruptData
from coordinator.common.model.keys import SCHEDULE_PREFIX, SYSTEM_PREFIX
from coordinator.common.model.log_rows import Row, RowReader, read_page
from coordinator.common.model.logs import LOG_MARKER, PAGE_ENTRIES_MAX
from coordinator.common.model.unset_lists import split_row
from coordinator.features.blobs.reference import NAME_PREFIX, RESIDENT_PREFIX, WORKSPACE_KEY, parse_reference

BATCH_ITEMS = 256
BATCH_BYTES = 256 << 10
"""A batch ends at either limit. A worker builds them on its event loop, so they must be small."""


def export_user(user: str, snapshot: RowReader) -> Iterator[ExportUserResponse]:
    """Yield a user's data in small batches. Raises CorruptData."""
    for root in (*snapshot.get(user, [WORKSPACE_KEY]), *_items(snapshot, user, RESIDENT_PREFIX)):
        if reference := parse_reference(root.value):
            head = BlobHead.FromString(b"".join(each.value for each in snapshot.get(user, [HEAD + reference.id])))
            resident = "" if root.key == WORKSPACE_KEY else root.key.removeprefix(RESIDENT_PREFIX)
            yield ExportUserResponse(workspace=[str(reference), *head.links], resident=resident)
    batch, size_bytes, count = ExportUserResponse(), 0, 0
    for prefix in ("", NAME_PREFIX, SCHEDULE_PREFIX):
        for item in _items(snapshot, user, prefix):
            if prefix == SCHEDULE_PREFIX:
                batch.schedules[item.key.removeprefix(prefix)].ParseFromString(item.value)
            elif item.value == LOG_MARKER:
                yield from _log_pages(snapshot, user, item.key)
            else:
                value, unset = split_row(item.value)
                batch.items.append(Item(key=item.key, value=value))
                if unset:
                    batch.unset_fields[item.key] = unset.decode(errors="replace")
            size_bytes, count = size_bytes + len(item.value), count + 1
            if size_bytes >= BATCH_BYTES or count >= BATCH_ITEMS:
                yield batch
                batch, size_bytes, count = ExportUserResponse(), 0, 0
    yield batch
    for item in _items(snapshot, user, threads.HEAD):
        if not (row := ThreadRow.FromString(item.value)).is_deleting:
            yield from _thread_pages(snapshot, user, row.thread)


def _thread_pages(snapshot: RowReader, user: str, thread: Thread) -> Iterator[ExportUserResponse]:
    page, size_bytes = ThreadPage(thread=thread), 0
    for item in _items(snapshot, user, f"{threads.EVENTS}{thread.id}/"):
        page.events.add().ParseFromString(item.value)
        size_bytes += len(item.value)
        if size_bytes >= BATCH_BYTES or len(page.events) >= BATCH_ITEMS or page.events[-1].position == thread.length:
            yield ExportUserResponse(thread=page)
            page, size_bytes = ThreadPage(thread=thread), 0


def _items(snapshot: RowReader, user: str, prefix: str) -> Iterator[Row]:
    from_key = prefix
    while keys := [key for key in snapshot.keys(user, BATCH_ITEMS, prefix, from_key) if prefix or key < SYSTEM_PREFIX]:
        for key in keys:
            yield from snapshot.get(user, [key])
        from_key = keys[-1] + "\0"


def _log_pages(snapshot: RowReader, user: str, key: str) -> Iterator[ExportUserResponse]:
    start = 0
    while True:
        page = read_page(snapshot, user, key, LogRange(start=start, limit=PAGE_ENTRIES_MAX))
        if page is None or (not page.values and page.start < page.end):
            raise CorruptData(f"log {key!r} of user {user!r} has lost entries; restore a backup, or delete the log")
        yield ExportUserResponse(log_key=key, log=page)
        if (start := page.start + len(page.values)) >= page.end:
            return
