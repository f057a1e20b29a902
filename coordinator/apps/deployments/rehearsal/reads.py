"""What a replay outside a worker can read about its task, and how the cluster is asked for that.

The reads are messages, so that a process without credentials can have another one make them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeAlias, assert_never

import msgspec

from coordinator.api.v1.state_pb2 import ReadRequest, ScanRequest
from coordinator.api.v1.task_pb2 import TaskInfo
from coordinator.api.v1.thread_pb2 import ThreadRange
from coordinator.apps.threads.calls import ThreadCalls
from coordinator.fleet.tasks.router import TaskRouter


class GetTask(msgspec.Struct, frozen=True, tag=True):
    """Returns a `TaskInfo`."""


class ReadJournal(msgspec.Struct, frozen=True, tag=True):
    """Returns the page of one log that follows the entry with the index `after`."""

    log: str
    after: int


class ReadThread(msgspec.Struct, frozen=True, tag=True):
    """Returns a `ThreadPage` of the task's user."""

    thread_range: bytes


class ReadBlobPart(msgspec.Struct, frozen=True, tag=True):
    """Returns a compressed part."""

    user: str
    blob_id: str
    index: int


class ReadState(msgspec.Struct, frozen=True, tag=True):
    """Returns the response to a `ReadRequest` for the task's user."""

    request: bytes


class ScanState(msgspec.Struct, frozen=True, tag=True):
    """Returns the response to a `ScanRequest` for the task's user."""

    request: bytes


Read: TypeAlias = GetTask | ReadJournal | ReadThread | ReadBlobPart | ReadState | ScanState
"""Protobuf messages in a read, and in its result, are serialized."""
TaskReader: TypeAlias = Callable[[Read], Awaitable[bytes]]
"""Makes a read for one task. Raises CoordinatorError."""


async def make_read(router: TaskRouter, task: TaskInfo, read: Read, timeout_s: float) -> bytes:
    """Ask the cluster. Raises CoordinatorError."""
    request: ReadRequest | ScanRequest
    match read:
        case GetTask():
            return (await router.get(task.id)).SerializeToString()
        case ReadJournal():
            return (await router.read_journal(task.id, read.log, read.after)).SerializeToString()
        case ReadThread():
            page = await ThreadCalls(router, task.user).read_range(ThreadRange.FromString(read.thread_range))
            return page.SerializeToString()
        case ReadBlobPart():
            return await router.blobs(read.user).read_part(read.blob_id, read.index)
        case ReadState():
            request = ReadRequest.FromString(read.request)
        case ScanState():
            request = ScanRequest.FromString(read.request)
        case _:
            assert_never(read)
    request.user = task.user
    request.include_hidden = isinstance(request, ReadRequest)  # For the files of a workspace.
    response = await router.calls.call(request, timeout_s)
    return bytes(response.SerializeToString())
