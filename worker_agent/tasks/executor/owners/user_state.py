"""Turn a handler's reads of logs and keys into state requests, and its changes to logs into mutations.

Invariant: between two commit points, a handler that reads the same thing twice gets the same answer. The first answer
to arrive is kept in `Reads`, and concurrent reads adopt it.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from msgspec import Struct, field

from coordinator.api.v1.state_pb2 import Item, LogChange, LogPage, LogRange, Mutation, ReadRequest, ScanRequest
from coordinator.common.model.keys import SCHEDULE_PREFIX
from coordinator.common.schedule.rate import runs_per_minute
from worker_agent.cluster.state.writes import SCAN_ITEMS_MAX
from worker_agent.common.protocol.requests import Changes, ReadLog

Send = Callable[[ReadRequest | ScanRequest], Awaitable[Any]]


class LogBounds(Struct, frozen=True):
    """A log's id and range when it was first read. `first` is its oldest position, and `end` is one past its newest."""

    id: int
    first: int
    end: int


class Reads(Struct):
    """A cache of a handler's reads of user state, which makes them repeatable. Pass a new one to read current state."""

    values: dict[str, Item] = field(default_factory=dict)
    """The value and version of each key that was read. A key that does not exist has version 0."""
    logs: dict[str, LogBounds] = field(default_factory=dict)
    key_lists: dict[str, str] = field(default_factory=dict)
    """By prefix, the keys that were listed, as a JSON array."""
    schedule_rates: str | None = None
    """The runs per minute of the user's schedules by name, as a JSON object; None until they are read."""


async def read_log(send: Send, request: ReadLog, reads: Reads) -> str | None:
    """Return a page of a log as the JSON array [first, end, page start, entries], or None if the key holds a value.

    The first read of a log fixes its end in `reads`, so that later reads agree with it.
    """
    key = request.key
    wanted = LogRange(start=request.start, last=request.last, limit=request.limit)
    if key in reads.logs:
        bounds = reads.logs[key]
        if request.last == 0:  # Only the bounds are wanted.
            return json.dumps([bounds.first, bounds.end, bounds.end, []])
        wanted.end = bounds.end
    elif key in reads.values and reads.values[key].version:  # The key holds a value, and not a log.
        return None

    response = await send(ReadRequest(keys=[key], log=wanted))
    if response.items and key not in reads.logs:  # The same, found out only now.
        reads.values.setdefault(key, response.items[0])
        return None
    page = response.log
    bounds = reads.logs.setdefault(key, LogBounds(id=page.id, first=page.first, end=page.end))
    if page.id != bounds.id:  # It was deleted since, which is like a trim of everything.
        page = LogPage(start=bounds.end)
    elif page.end != bounds.end and not wanted.HasField("end"):  # A concurrent read has fixed a different end first.
        return await read_log(send, request, reads)
    texts = [value.decode(errors="surrogateescape") for value in page.values]
    return json.dumps([bounds.first, bounds.end, min(page.start, bounds.end), texts])


async def read_keys(send: Send, prefix: str, reads: Reads) -> str:
    """Return the user's keys that start with `prefix` as a JSON array, and cache it in `reads`."""
    if prefix in reads.key_lists:
        return reads.key_lists[prefix]
    keys: list[str] = []
    from_key = prefix
    while True:
        page = await send(ScanRequest(prefix=prefix, from_key=from_key, limit=SCAN_ITEMS_MAX, keys_only=True))
        keys += (item.key for item in page.items)
        from_key = page.next_key
        if not from_key:
            return reads.key_lists.setdefault(prefix, json.dumps(keys))


async def read_schedule_rates(send: Send, reads: Reads) -> str:
    """Return the runs per minute of the user's schedules by name as a JSON object, and cache it in `reads`."""
    if reads.schedule_rates is None:
        page = await send(ScanRequest(prefix=SCHEDULE_PREFIX, limit=SCAN_ITEMS_MAX))
        rates = {item.key.removeprefix(SCHEDULE_PREFIX): runs_per_minute(item.value) for item in page.items}
        reads.schedule_rates = reads.schedule_rates or json.dumps(rates)
    return reads.schedule_rates


def add_logs(mutations: Iterable[Mutation], changes: Changes) -> list[Mutation]:
    """Add the changes to logs to the mutations for `changes.writes`. Only a deleted key's version is checked."""
    by_key = {mutation.key: mutation for mutation in mutations}
    for key, change in changes.logs.items():
        values = [text.encode() for text in change.values]
        mutation = by_key.setdefault(key, Mutation(key=key))
        mutation.log.CopyFrom(LogChange(values=values, trim_before=change.trim_before, keep=change.keep))
    for key in changes.deleted:
        by_key[key].replaces = True
    return list(by_key.values())
