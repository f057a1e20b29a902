"""Errors that end an attempt even if the handler catches them.

The invariant: an attempt that has had such an error begins no further call and commits nothing. Handlers and frameworks
often catch every exception, so the first error is kept, and `Scopes.check` raises it again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NoReturn

from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, parse_reference
from coordinator.features.blobs.transfer import is_large, load_value, store_value
from worker_agent.common.protocol.requests import JournalEntry, Request, Runtime
from worker_agent.errors import NonDeterministic, Suspended
from worker_agent.runtime.locations import locate_call
from worker_agent.runtime.replay.branches import Branches
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.event_files import EventWithFiles, with_attachments
from worker_agent.runtime.values.blobs import TaskBlobs


class Fatal:
    """Holds the error with which one attempt must end."""

    def __init__(self, branches: Branches, mute_logs: Callable[[bool], None]) -> None:
        self.error: BaseException | None = None
        self._branches = branches
        self._mute_logs = mute_logs

    def abort(self, error: BaseException) -> None:
        """Make the attempt end with an error, whatever the handler does."""
        self.error = self.error or error
        if isinstance(error, NonDeterministic):
            error.locate(locate_call(self._branches.root))
        # Mute the log during a suspension: the `finally` blocks run again when the handler really ends.
        self._mute_logs(isinstance(error, Suspended))

    def fail(self, error: BaseException) -> NoReturn:
        """Record an error as fatal for the attempt, and raise it."""
        self.abort(error)
        raise error from None

    def unwind(self, error: BaseException) -> None:
        """Record an error as fatal for the attempt, and interrupt the handler wherever it is waiting."""
        self.abort(error)
        self._branches.unwind(error)


class RequiredRequests:
    """Makes requests to the worker, and ends the attempt if one fails.

    Such a failure is not in the journal, so a replay could not repeat the handler's reaction to it.
    """

    def __init__(self, runtime: Runtime, fatal: Fatal, *, cluster_version: int) -> None:
        self._runtime = runtime
        self._cluster_version = cluster_version
        self._fatal = fatal

    async def call[R](self, request: Request[R]) -> R:
        """Make a request. If it fails, the attempt ends even if the handler catches the error."""
        reply = self._runtime.call(request)
        try:
            return await reply
        except Exception as error:
            self._fatal.fail(error)

    async def load(self, record: CallRecord) -> str:
        """Return an entry's value, downloaded if it is large."""
        if not parse_reference(record.value):
            return record.value
        return await self._transfer(load_value(TaskBlobs(self._runtime), record.value))

    async def store(self, text: str) -> str:
        """Return JSON text in the form for a journal entry: unchanged, or if large, uploaded as a blob's reference."""
        if not is_large(text, ROW_INLINE_BYTES_MAX):
            return text
        return await self._transfer(store_value(TaskBlobs(self._runtime), text))

    async def store_files(self, events: Sequence[JournalEntry]) -> list[JournalEntry]:
        """Return thread events in the form for a write, with their files uploaded."""
        stored = []
        for event in events:
            if isinstance(event, EventWithFiles):
                blobs = TaskBlobs(self._runtime, is_temporary=True)  # The thread keeps them afterwards.
                uploading = with_attachments(event, blobs, cluster_version=self._cluster_version)
                stored.append(await self._transfer(uploading))
            else:
                stored.append(event)
        return stored

    async def _transfer[T](self, transfer: Awaitable[T]) -> T:
        try:
            return await transfer
        except Exception as error:
            self._fatal.fail(error)
