"""Write a user's snapshot to a file, batch by batch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import asdict
from pathlib import Path
from typing import Any

from google.protobuf.json_format import MessageToDict

from coordinator.api.v1.blob_pb2 import BlobChunk
from coordinator.api.v1.state_pb2 import Item
from coordinator.api.v1.user_pb2 import ExportUserRequest, ExportUserResponse
from coordinator.api.v1.user_pb2_grpc import UserServiceStub
from coordinator.apps.users.file import ExportWriter, Record, encode_data
from coordinator.apps.users.model import Contents
from coordinator.apps.users.snapshot import export_user
from coordinator.common.model import blob_layout
from coordinator.common.model.errors import (
    CoordinatorError,
    CorruptData,
    Expired,
    InvalidRequest,
    RefusalReason,
    Refused,
)
from coordinator.common.model.keys import key_hash
from coordinator.common.model.log_rows import RowReader
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.outcomes import single_attempt
from coordinator.common.rpc.retry import may_retry
from coordinator.common.rpc.workers import WorkerLink
from coordinator.features.blobs.reference import NAME_PREFIX, Reference, parse_reference
from coordinator.features.blobs.remote import RemoteBlobs
from coordinator.fleet.quotas.client import AsyncQuotasClient

ATTEMPTS = 3
"""A failover ends the snapshot, and the export starts again."""


async def export(connection: Connection, user: str, path: Path) -> Contents:
    """See `AsyncUsersClient.export`."""
    attempts = 0
    while True:
        try:
            return await _write(user, path, _cluster_records(connection, user))
        except OSError as error:
            raise InvalidRequest(f"cannot write {path}: {error.strerror}; use another path") from None
        except CoordinatorError as error:
            if (attempts := attempts + 1) == ATTEMPTS or not may_retry(error):
                raise


async def export_rows(rows: RowReader, user: str, path: Path) -> Contents:
    """Export a user from the rows in a backup, which has no usage history. Raises CoordinatorError or OSError."""

    def value(key: str) -> bytes:
        found = rows.get(user, [key])
        if not found:
            raise CorruptData(f"a blob of user {user!r} is incomplete in the backup; use another backup")
        return found[0].value

    async def read_part(blob_id: str, index: int) -> bytes:
        chunk_hash = value(blob_layout.part_key(blob_id, index)).decode()
        chunk = BlobChunk.FromString(value(blob_layout.CHUNK + chunk_hash))
        # A backup has the content of a bucket's object in the chunk's own row.
        return chunk.data or b"".join(value(key) for key in blob_layout.piece_keys(chunk_hash, chunk.size_bytes))

    async def batches() -> AsyncGenerator[ExportUserResponse]:
        for batch in export_user(user, rows):
            yield batch

    return await _write(user, path, _records(batches(), read_part))


async def _write(user: str, path: Path, source: AsyncGenerator[list[Record]]) -> Contents:
    contents, writer = Contents(), await asyncio.to_thread(ExportWriter, path, user)
    is_empty = True
    try:
        async with aclosing(source) as batches:
            async for records in batches:
                for record in records:
                    contents.add(record)
                    is_empty = False
                await asyncio.to_thread(writer.write, records)
        if is_empty:
            raise Refused(
                RefusalReason.NOT_FOUND,
                f"user {user!r} has no state, threads, schedules, blobs or workspace; check the id",
            )
        await asyncio.to_thread(writer.finish)
    finally:
        await asyncio.to_thread(writer.close)
    return contents


async def _cluster_records(connection: Connection, user: str) -> AsyncGenerator[list[Record]]:
    blobs = RemoteBlobs(connection.state_calls, user)
    async with aclosing(_records(_snapshot(connection, user), blobs.read_part)) as batches:
        async for records in batches:
            yield records
    totals = await connection.shared(AsyncQuotasClient).history(("day", "task", "model"), user=user)
    yield [{"type": "usage", **asdict(total), "user": user} for total in totals]


async def _records(
    snapshot: AsyncGenerator[ExportUserResponse], read_part: Callable[[str, int], Awaitable[bytes]]
) -> AsyncGenerator[list[Record]]:
    holders: dict[Reference, list[Record]] = {}
    list_holders: dict[Reference, list[Record]] = {}  # Of large lists of unset fields, which precede their values.
    async with aclosing(snapshot) as batches:
        async for batch in batches:
            records: list[Record] = [
                {"type": "schedule", "name": name, "definition": MessageToDict(each, preserving_proto_field_name=True)}
                for name, each in sorted(batch.schedules.items())
            ]
            for item in batch.items:
                unset = batch.unset_fields.get(item.key, "")
                record = _value_record(item, unset)
                list_reference = parse_reference(unset)
                if list_reference:
                    list_holders.setdefault(list_reference, [{"type": "unset", "reference": unset}])
                if reference := parse_reference(item.value):
                    holders.setdefault(reference, []).append(record)
                elif list_reference:
                    list_holders[list_reference].append(record)
                else:
                    records.append(record)
            if references := [found for each in batch.workspace if (found := parse_reference(each))]:
                root, *packs = references
                for pack in packs:
                    holders.setdefault(pack, []).append({"type": "pack", "reference": str(pack)})
                holder = {"type": "resident", "name": batch.resident} if batch.resident else {"type": "workspace"}
                holders.setdefault(root, []).append({**holder, "reference": str(root), "packs": list(map(str, packs))})
            if batch.log_key:
                values = list(map(encode_data, batch.log.values))
                records.append({"type": "log", "key": batch.log_key, "start": batch.log.start, "values": values})
            if batch.HasField("thread"):
                records.append({"type": "thread", **MessageToDict(batch.thread, preserving_proto_field_name=True)})
            yield records
    # Blobs never change, so they are read after the snapshot is closed. One that was collected since raises Refused.
    for reference, records in [*list_holders.items(), *holders.items()]:
        for index in range(reference.parts):
            data = encode_data(await read_part(reference.id, index))
            yield [{"type": "part", "id": reference.id, "index": index, "data": data}]
        yield records


def _value_record(item: Item, unset: str) -> Record:
    reference = parse_reference(item.value)
    if reference and item.key.startswith(NAME_PREFIX):
        return {"type": "blob", "name": item.key.removeprefix(NAME_PREFIX), "reference": str(reference)}
    record: Record
    if reference:
        record = {"type": "large", "key": item.key, "reference": str(reference)}
    else:
        record = {"type": "value", "key": item.key, "value": encode_data(item.value)}
    return record | {"unset": unset} if unset else record


async def _snapshot(connection: Connection, user: str) -> AsyncGenerator[ExportUserResponse]:
    request = ExportUserRequest(user=user)

    async def read(address: str, stream: Any, timeout_s: float) -> Any:
        try:
            with single_attempt(address, request):
                async with asyncio.timeout(timeout_s):
                    return await stream.read()
        except TimeoutError:
            raise Expired(f"worker at {address} sent nothing for {timeout_s:.1f} s; export the user again") from None

    async def start(link: WorkerLink, attempt_s: float) -> tuple[str, Any, Any]:
        stream = UserServiceStub(link.channel).ExportUser(request)
        return link.address, stream, await read(link.address, stream, attempt_s)

    timeout_s = connection.masters.timeout_s
    address, stream, batch = await connection.state_calls.call_primary(
        key_hash(user), start, timeout_s, request=request
    )
    try:
        while isinstance(batch, ExportUserResponse):
            yield batch
            batch = await read(address, stream, timeout_s)
    finally:
        stream.cancel()
