"""Import an export file. State goes through ordinary writes, so the limits of the target cluster apply."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from google.protobuf.json_format import ParseDict, ParseError

from coordinator.api.v1.schedule_pb2 import ScheduleDefinition, ScheduleStatus
from coordinator.api.v1.state_pb2 import DescribeUserRequest, LogChange, Mutation, WriteRequest
from coordinator.api.v1.thread_pb2 import RewindsRow, ThreadPage, ThreadRow, ThreadTotals
from coordinator.apps.schedules.model import check_definition, check_name
from coordinator.apps.schedules.status import timer_key
from coordinator.apps.threads import model as threads
from coordinator.apps.threads.spans import REWIND_TYPES, index_entry
from coordinator.apps.users.erase import erase_reachable_caches, read_hidden
from coordinator.apps.users.file import Record, corrupt, decode_data, read_records
from coordinator.apps.users.links import reindex_links
from coordinator.apps.users.model import Contents, LinkOutcome
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.common.model.keys import (
    IMPORT_KEY,
    LINK_PREFIXES,
    SCHEDULE_PREFIX,
    SCHEDULE_STATUS_PREFIX,
    SUSPENDED_KEY,
    SYSTEM_PREFIX,
    THREAD_TOTALS_KEY,
    check_key,
)
from coordinator.common.model.logs import WRITE_ENTRIES_MAX, check_count
from coordinator.common.model.unset_lists import LIST_INLINE_BYTES_MAX, join_unset
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.schedule.rate import check_rate, runs_per_minute
from coordinator.features.blobs.client import AsyncBlobsClient
from coordinator.features.blobs.reference import RESIDENT_PREFIX, WORKSPACE_KEY, Reference, name_key, parse_reference
from coordinator.features.blobs.remote import RemoteBlobs
from coordinator.features.blobs.transfer import sha256

WRITE_KEYS = 200
WRITE_BYTES = 1 << 20


class _Part(NamedTuple):
    blob_id: str
    number: int
    data: bytes


class _Finish(NamedTuple):
    reference: Reference
    links: Sequence[str] = ()


_Step = list[Mutation] | _Part | _Finish
"""A write, a part to upload, or a blob to finish."""


@dataclass
class VerifiedFile:
    """An export that has been read to its end. The sizes are lower bounds of what it needs."""

    path: Path
    contents: Contents = field(default_factory=Contents)
    keys: set[str] = field(default_factory=set)
    """Of its values and logs."""
    state_bytes: int = 0
    blob_bytes: int = 0


def verify(path: Path) -> VerifiedFile:
    """Read a whole file. Blocks. Raises CorruptData or InvalidRequest."""
    file = VerifiedFile(path)
    rates: dict[str, float] = {}
    parts: defaultdict[str, set[int]] = defaultdict(set)
    chunk_bytes: dict[str, int] = {}  # By hash, because equal parts are stored once.
    for step in _steps(path, file.contents):
        if isinstance(step, _Part):
            parts[step.blob_id].add(step.number)
            chunk_bytes[sha256(step.data)] = len(step.data)
        elif isinstance(step, _Finish):
            if len(parts[step.reference.id]) != step.reference.parts:
                raise corrupt(path, ValueError(f"blob {step.reference.id} is incomplete"))
        elif step[0].key.startswith(SCHEDULE_PREFIX):
            rates[step[0].key] = runs_per_minute(step[0].put)
        elif not step[0].key.startswith(SYSTEM_PREFIX):
            for mutation in step:
                if mutation.key not in file.keys:
                    file.keys.add(mutation.key)
                    file.state_bytes += len(mutation.key.encode())
                file.state_bytes += len(mutation.put) + sum(map(len, mutation.log.values))
    check_rate({}, rates)
    file.blob_bytes = sum(chunk_bytes.values())
    return file


async def check_limits(connection: Connection, user: str, file: VerifiedFile) -> None:
    """Raise Refused if a file is too large for one user of this cluster."""
    limits: Any = await connection.state_calls.call(DescribeUserRequest(user=user), connection.masters.timeout_s)
    _check_limit("state.user_keys_max", len(file.keys), limits.keys_max)
    _check_limit("state.user_bytes_max", file.state_bytes, limits.bytes_max)
    if file.blob_bytes:
        usage = await connection.shared(AsyncBlobsClient).usage(user)
        _check_limit("blobs.user_bytes_max", file.blob_bytes, usage.bytes_max)


def _check_limit(option: str, needed: int, limit: int) -> None:
    if needed > limit:
        problem = f"{option} is {limit:,}, but the user's data needs {needed:,}"
        raise Refused(RefusalReason.PRECONDITION, f"{problem}. Nothing was changed; raise the limit first")


async def load(
    connection: Connection, file: VerifiedFile, user: str, *, generation: int, with_links: bool
) -> dict[str, LinkOutcome]:
    """Write a file to a user who has no data, and return what became of the file's and the user's channel links.

    Raises:
        UserErased: The user was erased meanwhile.
    """
    blobs, open_id = RemoteBlobs(connection.state_calls, user), ""

    async def write(*mutations: Mutation) -> None:
        request = WriteRequest(
            user=user, mutations=mutations, request_id=new_request_id(), include_hidden=True, generation=generation
        )
        await connection.state_calls.call(request, connection.masters.timeout_s)

    async def open_blob(blob_id: str) -> None:
        nonlocal open_id
        if blob_id != open_id:
            await blobs.open_as(open_id := blob_id, generation=generation)

    steps = _steps(file.path, Contents())
    await write(Mutation(key=IMPORT_KEY, put=b"unfinished", expected_version=0))  # Refuses a concurrent import.
    if generation:  # This can be slow, so it comes after the write that marks the import as unfinished.
        await erase_reachable_caches(connection, user, generation)
    while (step := await asyncio.to_thread(next, steps, None)) is not None:
        if isinstance(step, _Part):
            await open_blob(step.blob_id)
            await blobs.write_part(*step)
        elif isinstance(step, _Finish):
            await open_blob(step.reference.id)
            await blobs.finish(*step)
        else:
            wanted = [each for each in step if with_links or not each.key.startswith(LINK_PREFIXES)]
            if wanted:
                await write(*wanted)

    is_suspended = bool(await read_hidden(connection, user, SUSPENDED_KEY))
    links = await reindex_links(connection, user, is_suspended=is_suspended)
    link_prefix = threads.channel_link_key("")
    for key in sorted(file.keys):
        if key.startswith(link_prefix):
            links.setdefault(key.removeprefix(link_prefix), "skipped")
    await write(Mutation(key=IMPORT_KEY, delete=True))
    return links


def _steps(path: Path, contents: Contents) -> Iterator[_Step]:
    values: list[Mutation] = []
    size_bytes, log_ends, thread_rows = 0, dict[str, int](), _ThreadRows()
    try:
        for record in read_records(path):
            contents.add(record)
            if record["type"] == "thread":
                yield thread_rows.add(ParseDict({name: record[name] for name in ("thread", "events")}, ThreadPage()))
                continue
            if record["type"] != "value":
                yield from _steps_of(record, log_ends)
                continue
            values.append(Mutation(key=_visible(record["key"]), put=_row(record, decode_data(record["value"]))))
            size_bytes += len(values[-1].put)
            if len(values) == WRITE_KEYS or size_bytes >= WRITE_BYTES:
                yield values
                values, size_bytes = [], 0
    except (ValueError, KeyError, TypeError, ParseError) as error:
        raise corrupt(path, error) from None
    if values:
        yield values


class _ThreadRows:
    """Turns the pages of exported threads into rows. A turn that had not ended stays without an end."""

    def __init__(self) -> None:
        self._totals = ThreadTotals()
        self._lengths: dict[str, int] = {}
        self._rewinds: defaultdict[str, RewindsRow] = defaultdict(RewindsRow)

    def add(self, page: ThreadPage) -> list[Mutation]:
        thread, totals, rows = page.thread, self._totals, dict[str, bytes]()
        if threads.check_thread_id(thread.id) not in self._lengths:
            totals.rows, totals.bytes = totals.rows + 2, totals.bytes + threads.head_bytes(thread.id)
        full_length = thread.length
        thread.length = self._lengths.get(thread.id, 0)
        for event in page.events:
            if event.position != thread.length + 1:
                raise ValueError(f"thread {thread.id!r} has a gap before position {event.position}")
            rows[key := threads.event_key(thread.id, event.position)] = event.SerializeToString()
            totals.rows, totals.bytes = totals.rows + 1, totals.bytes + threads.row_bytes(key, rows[key])
            thread.length += 1
            if event.type in REWIND_TYPES:
                self._rewinds[thread.id].events.append(index_entry(event))
            elif event.type == "refusal":
                self._rewinds[thread.id].refusals[event.turn_position] = event.position
        if thread.length == full_length and thread.id in self._rewinds:
            key = threads.REWINDS + thread.id
            rows[key] = self._rewinds.pop(thread.id).SerializeToString()
            totals.rows += 1
            totals.bytes += threads.row_bytes(key, rows[key])
        self._lengths[thread.id], sequence = thread.length, 1000 * thread.updated_unix_ms
        rows[threads.HEAD + thread.id] = ThreadRow(
            thread=thread, sequence=1, updated_sequence=sequence
        ).SerializeToString()
        rows[threads.recent_key(thread.id, sequence)], rows[THREAD_TOTALS_KEY] = b"", totals.SerializeToString()
        return [Mutation(key=key, put=value) for key, value in rows.items()]


def _steps_of(record: Record, log_ends: dict[str, int]) -> Iterator[_Step]:
    match record["type"]:
        case "log":
            key, start = _visible(record["key"]), check_count("start", record["start"])
            if log_ends.get(key, start) != start:
                raise ValueError(f"log {key!r} has a gap before position {start}")
            # Handlers may have stored log positions. Restore the log's start by appending and trimming empty entries.
            for position in range(log_ends.get(key, 0), start, WRITE_ENTRIES_MAX):
                yield [
                    Mutation(key=key, log=LogChange(values=[b""] * min(WRITE_ENTRIES_MAX, start - position), keep=0))
                ]
            log_ends[key] = start + len(record["values"])
            yield [Mutation(key=key, log=LogChange(values=map(decode_data, record["values"])))]
        case "schedule":
            check_name(name := record["name"])
            check_definition(definition := ParseDict(record["definition"], ScheduleDefinition()))
            # Unlike PutSchedule, this needs no app. The task is looked up when the schedule is resumed and runs.
            yield [
                Mutation(key=SCHEDULE_PREFIX + name, put=definition.SerializeToString()),
                Mutation(key=timer_key(name, 0), put=b""),
                Mutation(key=SCHEDULE_STATUS_PREFIX + name, put=ScheduleStatus(is_paused=True).SerializeToString()),
            ]
        case "part":
            yield _Part(record["id"], check_count("index", record["index"]), decode_data(record["data"]))
        case "large" | "blob" as kind:
            yield _Finish(reference := _reference(record["reference"]))
            key = name_key(record["name"]) if kind == "blob" else _visible(record["key"])
            yield [Mutation(key=key, put=_row(record, str(reference).encode()))]
        case "pack" | "unset":
            yield _Finish(_reference(record["reference"]))
        case "workspace" | "resident" as kind:
            reference = _reference(record["reference"])
            yield _Finish(reference, [str(_reference(each)) for each in record["packs"]])
            key = WORKSPACE_KEY if kind == "workspace" else RESIDENT_PREFIX + _visible(record["name"])
            yield [Mutation(key=key, put=str(reference).encode())]
        case "usage":
            pass  # Usage is not imported, because it would count the same spending twice.
        case kind:
            raise ValueError(f"unknown record type {kind!r}")


def _row(record: Record, value: bytes) -> bytes:
    """Return the state row of a value, with the list of unset fields that its record may have."""
    unset = record.get("unset", "")
    if not isinstance(unset, str) or "\n" in unset or len(unset.encode()) > LIST_INLINE_BYTES_MAX:
        raise ValueError("invalid list of unset fields")
    if unset and not parse_reference(unset):
        json.loads(unset)
    return join_unset("", unset).encode() + value


def _reference(text: str) -> Reference:
    if (reference := parse_reference(text)) is None:
        raise ValueError("invalid reference")
    return reference


def _visible(key: str) -> str:
    check_key(key)
    if key.startswith(SYSTEM_PREFIX):
        raise InvalidRequest(f"key {key[:40]!r} starts with a reserved prefix; export the user again")
    return key
