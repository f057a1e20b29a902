"""Read what the cluster has stored about a real task, for a replay that may not connect to anything itself."""

from __future__ import annotations

import asyncio
import base64
import json
import threading
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from msgspec.structs import asdict

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.thread_pb2 import ThreadRange
from coordinator.apps.deployments.rehearsal import reads
from coordinator.features.blobs.transfer import load_value
from coordinator.fleet.tasks.children import Child
from worker_agent.common.protocol import requests
from worker_agent.common.protocol.requests import Invocation, JournalEntry, Runtime
from worker_agent.rehearsal.blobs import MemoryBlobs
from worker_agent.runtime.replay.state.actions import TAKE_STEP
from worker_agent.runtime.values.blobs import TaskBlobs

GRAPH_RUN_PREFIX = "langgraph run "
"""Begins the name of the step in which a graph runs."""


class Reader(threading.Thread):
    """Runs the cluster's client, because the handler's threads cannot connect."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self._loop = asyncio.new_event_loop()

    def run(self) -> None:
        self._loop.run_forever()

    async def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await a coroutine on this thread."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))


class StoredTask:
    """A task's journal, thread and blobs. Its methods raise CoordinatorError."""

    def __init__(self, task: task_pb2.TaskInfo, read: reads.TaskReader) -> None:
        self.task = task
        self.entries: list[JournalEntry] = []
        self.child_ids: dict[str, str] = {}
        """By the idempotency key with which the task has submitted each child."""
        self.uploads = MemoryBlobs()
        """What the replay has stored."""
        self.read = read

    def invocation(self, attempt: int, patience_s: float) -> Invocation:
        """Return what a worker would give the handler."""
        task = self.task
        return Invocation(
            task_id=task.id,
            attempt=attempt,
            name=task.name,
            user=task.user,
            arguments=task.arguments,
            idempotency_key=f"{task.id}.{task.submitted_unix_ms}",
            trace_context={},
            patience_s=patience_s,
            thread=task.thread,
            thread_position=task.thread_position,
            cluster_version=task.cluster_version,
            unset_fields=task.pipeline.unset_fields,
        )

    async def load(self, last_attempt: int | None = None) -> None:
        """Fetch the journal, or what the attempts up to one have written of it."""
        # In this order, because a step's entry refers to output that was stored before it.
        for log in ("steps", "outputs"):
            for entry in await self.read_log(log):
                is_later = last_attempt is not None and entry.attempt > last_attempt
                if entry.kind != "call" and not is_later:
                    self.entries.append(
                        JournalEntry(*(getattr(entry, name) for name in JournalEntry.__struct_fields__))
                    )
                child = Child.of(entry) if entry.child_id else None
                if child:
                    self.child_ids[child.key] = entry.child_id

    async def read_log(self, log: str) -> list[task_pb2.JournalEntry]:
        """Return one log of the journal."""
        entries: list[task_pb2.JournalEntry] = []
        while True:
            after = entries[-1].index if entries else 0
            page = task_pb2.ReadJournalResponse.FromString(await self.read(reads.ReadJournal(log, after)))
            entries += page.entries
            if not page.entries or entries[-1].index >= page.count:
                return entries

    async def read_thread(self, request: requests.ReadThread) -> str:
        """Answer a `ReadThread`."""
        wanted = ThreadRange(**asdict(request))
        page = await self.read(reads.ReadThread(wanted.SerializeToString()))
        return base64.b64encode(page).decode()

    async def read_blob_part(self, request: requests.ReadBlobPart) -> str:
        """Answer a `ReadBlobPart`."""
        with suppress(KeyError):
            return base64.b64encode(await self.uploads.read_part(request.blob_id, request.index)).decode()
        user = self.task.user if request.user is None else request.user
        data = await self.read(reads.ReadBlobPart(user, request.blob_id, request.index))
        return base64.b64encode(data).decode()

    async def taken_messages(self, request: requests.TakePending, runtime: Runtime) -> list[tuple[str, str]]:
        """Answer a `TakePending` with the messages that the task has taken before."""
        messages: dict[str, str] = {}
        for entry in self.entries:
            if entry.kind == "step" and entry.name.startswith(TAKE_STEP):
                take = json.loads(await load_value(TaskBlobs(runtime), entry.value))
                messages |= take["messages"]
        return [(each, messages[each]) for each in request.recorded_ids]
