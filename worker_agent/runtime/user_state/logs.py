"""Read and change the state keys that hold a log. The caller has checked the key, and holds its lock.

A task sees a log as its committed entries, followed by the task's own appends, less what the task has trimmed. With
five committed entries, after `trim(before=2)` and two appends:

    position    0    1    2    3    4    5    6
    committed   a    b    c    d    e
    appended                             f    g      `LogChange.values`
    visible               c    d    e    f    g

The positions of f and g are not final, because another writer may append before this task commits.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import msgspec

from coordinator.common.model.errors import CorruptData, InvalidRequest, PayloadTooLarge
from coordinator.common.model.logs import POSITION_MAX, WRITE_ENTRIES_MAX, WRITE_LOGS_MAX, LogPage, holds_value
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX
from worker_agent.common.protocol.requests import Changes, LogChange, ReadLog, Runtime
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.changes import WRITE_BYTES_MAX, WRITE_KEYS_MAX
from worker_agent.runtime.user_state.log_pages import CommittedPage, LogPages
from worker_agent.runtime.user_state.values import delete_key, read_value
from worker_agent.runtime.values.payloads import encode, refuse_stringified


class LogRead(msgspec.Struct, frozen=True):
    """The result of reading a log, including this task's changes."""

    page: LogPage[Any]
    length: int
    """The number of entries in the whole log."""


def encode_entries(key: str, values: Sequence[Any]) -> list[str]:
    """Return the entries for a log as JSON. Raises if one is too large or has no JSON form."""
    subject = f"an entry of log {key!r}"
    texts = [encode(value, subject, ROW_INLINE_BYTES_MAX) for value in values]
    refuse_stringified(values, subject)
    return texts


class Logs:
    """The user's logs, as one attempt sees them.

    Another branch of the handler may commit during any `await`, which replaces `Replay.changes`.
    """

    def __init__(self, replay: Replay, runtime: Runtime) -> None:
        self._replay = replay
        self._runtime = runtime
        self._pages = LogPages(replay, runtime)

    # Reading

    async def read(self, key: str, *, start: int | None, count: int, keeps_copy: bool = True) -> LogRead:
        """Read up to `count` entries from `start` on, or the last ones if that is None. See also `LogPages.read`."""
        change = self._replay.changes.logs.get(key, LogChange())
        return await self._read(key, change, start=start, count=count, keeps_copy=keeps_copy)

    async def page_before(self, key: str, *, before: int | None, limit: int) -> LogPage[Any]:
        """Return the last `limit` entries before a position, or before the end if that is None. Keep no copy."""
        change = self._replay.changes.logs.get(key, LogChange())
        if before is None:
            # Reading from a position, a replay finds the same entries although the log has grown.
            at_end = await self._read(key, change, start=None, count=0, keeps_copy=False)
            before = at_end.page.end
        start = max(0, before - limit)
        read = await self._read(key, change, start=start, count=before - start, keeps_copy=False)
        # The page of a trimmed log starts later, and so may reach past `before`.
        count = max(0, before - read.page.start)
        return LogPage(read.page.values[:count], read.page.start)

    async def _read(self, key: str, change: LogChange, *, start: int | None, count: int, keeps_copy: bool) -> LogRead:
        request = _first_request(key, change, start=start, count=count)
        committed = await self._read_committed(request, keeps_copy=keeps_copy)
        visible_first = change.first_after(committed.log_first, committed.log_end)
        visible_end = committed.log_end + len(change.values)

        if start is None:
            start = visible_end - count
        start = max(start, visible_first)
        start = min(start, visible_end)
        committed = await self._fill(key, _skip_to(committed, start), count=count, keeps_copy=keeps_copy)

        own_skipped = max(0, committed.start - committed.log_end)
        own_count = count - len(committed.texts)
        own_texts = change.values[own_skipped:][:own_count]
        values = self._decode(key, committed.texts + own_texts)
        return LogRead(page=LogPage(values, committed.start), length=visible_end - visible_first)

    async def _fill(self, key: str, page: CommittedPage, *, count: int, keeps_copy: bool) -> CommittedPage:
        """Extend a page until it has `count` entries or reaches the log's end. One answer has a limited size."""
        start = page.start
        texts = list(page.texts)
        while len(texts) < count and start + len(texts) < page.log_end:
            next_position = start + len(texts)
            request = ReadLog(key, start=next_position, last=None, limit=count - len(texts))
            more = await self._read_committed(request, keeps_copy=keeps_copy)
            if more.start > next_position:  # Another writer has trimmed the log. Never return a page with a gap.
                start = more.start
                texts = []
            elif not more.texts:
                raise CorruptData(f"log {key!r} lacks the entry at position {next_position}")
            texts += more.texts
        return msgspec.structs.replace(page, start=start, texts=texts)

    async def _read_committed(self, request: ReadLog, *, keeps_copy: bool) -> CommittedPage:
        """Return a page of a log without this task's appends and trims. A list counts as a log."""
        key = request.key
        is_replaced = key in self._replay.changes.writes  # A put or a deletion hides what is committed.
        if not is_replaced:
            page = await self._pages.read(request, keeps_copy=keeps_copy)
            if page is not None:
                return page
        if key in self._replay.changes.logs:  # This task has started the log anew.
            return _page_of_list([], request)
        return _page_of_list(await self._read_list(key), request)

    async def _read_list(self, key: str) -> list[Any]:
        items = await read_value(self._replay, self._runtime, key, default=[])
        if not isinstance(items, list):
            raise holds_value(key)
        return items

    def _decode(self, key: str, texts: list[str]) -> list[Any]:
        for text in texts:
            self._replay.admit(text)
        try:
            return [json.loads(text) for text in texts]
        except ValueError as error:
            raise InvalidRequest(f"log {key!r} has an entry that is not JSON ({error}); trim or delete it") from None

    # Changing

    async def append(self, key: str, texts: list[str]) -> None:
        """Add entries from `encode_entries` to the uncommitted changes."""
        await self._convert_list(key)
        _add_entries(self._replay.changes, key, texts)

    async def trim(self, key: str, *, keep: int | None, before: int) -> None:
        """Add a trim to the uncommitted changes. The arguments come from `check_trim`."""
        await self._convert_list(key)
        if before:
            committed = await self._read_committed(_bounds_request(key), keeps_copy=False)
            changes = self._replay.changes
            if key in changes.writes:
                # This task has started the log anew, so no other writer can shift its entries. But `trim_before` only
                # reaches committed ones, so the position becomes a count.
                own_count = len(changes.logs.get(key, LogChange()).values)
                end = committed.log_end + own_count
                _check_trim_position(key, before=before, end=end)
                keep = end - before
                before = 0
            else:
                _check_trim_position(key, before=before, end=committed.log_end)
        _add_trim(self._replay.changes, key, keep=keep, before=before)

    async def _convert_list(self, key: str) -> None:
        """Turn a list that was stored with `put` into a log, so that a history survives the change of its handler."""
        if not await self._holds_value(key):
            return
        texts = encode_entries(key, await self._read_list(key))
        changes = self._replay.changes
        _check_room(changes, key, texts)  # First, so that a list which is too large is not deleted.
        frees_space = changes.frees_space
        delete_key(self._replay, key)
        _add_entries(changes, key, texts)
        changes.frees_space = frees_space  # The deletion has freed nothing, because the log has the same entries.

    async def _holds_value(self, key: str) -> bool:
        """Return whether a key holds a value, as opposed to a log or nothing."""
        changes = self._replay.changes
        if key in changes.logs:
            return False
        if key in changes.writes:
            return changes.writes[key] is not None
        request = _bounds_request(key)
        if self._replay.scope.transaction:
            request.is_fresh = True  # This must not count as the transaction's read, or appends would conflict.
            return not await self._runtime.call(request)
        return await self._pages.read(request, keeps_copy=False) is None


def _bounds_request(key: str) -> ReadLog:
    """Return the request for a log's first and end positions, without any entry."""
    return ReadLog(key, start=0, last=0, limit=0)


def _first_request(key: str, change: LogChange, *, start: int | None, count: int) -> ReadLog:
    """Return the request for the committed entries with which a read begins."""
    if start is not None:
        return ReadLog(key, start=max(start, change.trim_before), last=None, limit=count)
    kept_count = POSITION_MAX if change.keep is None else change.keep
    visible_count = min(count, kept_count)
    committed_count = max(0, visible_count - len(change.values))
    return ReadLog(key, start=0, last=committed_count, limit=committed_count)


def _skip_to(page: CommittedPage, position: int) -> CommittedPage:
    """Return a page without the entries before a position, which may lie past its end."""
    if position <= page.start:
        return page
    skipped = position - page.start
    return msgspec.structs.replace(page, start=position, texts=page.texts[skipped:])


def _page_of_list(items: list[Any], request: ReadLog) -> CommittedPage:
    """Answer a request as if a list were a log."""
    if request.last is None:
        start = min(request.start, len(items))
    else:
        start = max(0, len(items) - request.last)
    texts = [json.dumps(item) for item in items[start : start + request.limit]]
    return CommittedPage(log_first=0, log_end=len(items), start=start, texts=texts)


def _add_entries(changes: Changes, key: str, texts: list[str]) -> LogChange:
    """Append entries to a log's uncommitted change, which is created if necessary, and return that."""
    changes.size_bytes = _check_room(changes, key, texts)
    change = changes.logs.setdefault(key, LogChange())
    change.values += texts
    if change.keep is not None:  # A commit trims after it has appended, but this trim was made before these entries.
        change.keep += len(texts)
    return change


def _add_trim(changes: Changes, key: str, *, keep: int | None, before: int) -> None:
    """Merge a trim into a log's uncommitted change. Of two trims, the one that removes more wins."""
    change = _add_entries(changes, key, texts=[])
    change.trim_before = max(change.trim_before, before)
    if keep is not None:
        change.keep = keep if change.keep is None else min(change.keep, keep)
    changes.frees_space = True


def _check_trim_position(key: str, *, before: int, end: int) -> None:
    if before > end:
        raise InvalidRequest(
            f"cannot trim log {key!r} before position {before}, because its committed entries end at {end}; "
            "pass a lower position, or keep"
        )


def _check_room(changes: Changes, key: str, texts: list[str]) -> int:
    """Return the size of the changes with these entries. Raises PayloadTooLarge if they would not fit one write."""
    size_bytes = changes.size_bytes + sum(len(text.encode()) for text in texts)
    if size_bytes > WRITE_BYTES_MAX:
        raise _too_large(key, f"{WRITE_BYTES_MAX} bytes")

    entry_count = len(texts) + sum(len(change.values) for change in changes.logs.values())
    if entry_count > WRITE_ENTRIES_MAX:
        raise _too_large(key, f"{WRITE_ENTRIES_MAX} log entries")

    log_count = len(changes.logs.keys() | {key})
    if log_count > WRITE_LOGS_MAX:
        raise _too_large(key, f"{WRITE_LOGS_MAX} logs")
    if log_count + len(changes.writes) > WRITE_KEYS_MAX:
        raise _too_large(key, f"{WRITE_KEYS_MAX} keys")
    return size_bytes


def _too_large(key: str, limit: str) -> PayloadTooLarge:
    return PayloadTooLarge(f"with log {key!r}, the task changes more than {limit}; divide the work among several tasks")
