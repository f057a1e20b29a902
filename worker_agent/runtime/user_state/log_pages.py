"""Read a page of a committed log, so that a replay gets the same entries.

The invariant: a replay gets exactly the entries that the earlier attempt got, or its attempt ends.

A log may be long, and its entries never change. So the journal holds only a page's positions and digest, and a replay
reads the entries from the log again. Another task may have trimmed or deleted them by then. To survive that, a reader
can ask for a copy, which is journaled only if the task reaches a commit point or is suspended (`Replay.copies`).
"""

from __future__ import annotations

import json
from typing import NoReturn

import msgspec

from worker_agent.common.protocol.requests import ReadLog, Runtime
from worker_agent.errors import StaleRead
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.entries.identity import digest

_DIGEST_CHARS = 16


class CommittedPage(msgspec.Struct, frozen=True):
    """Consecutive entries of a log, without this task's changes. As a JSON array, it is the answer to a `ReadLog`."""

    log_first: int
    """The position of the log's oldest entry."""
    log_end: int
    """The position after the log's newest entry."""
    start: int
    """The position of the first of `texts`."""
    texts: list[str]
    """The entries as JSON."""


class _RecordedPage(msgspec.Struct, frozen=True):
    """What the journal holds of a `CommittedPage`. It is stored as a JSON array, so the fields must keep this order."""

    log_first: int
    log_end: int
    start: int
    entry_count: int
    texts_digest: str

    @property
    def copy_name(self) -> str:
        """The name of the journal value that holds a copy of the entries, if there is one."""
        return f"log {self.texts_digest}"


class LogPages:
    """Records or replays one attempt's reads of committed logs."""

    def __init__(self, replay: Replay, runtime: Runtime) -> None:
        self._replay = replay
        self._runtime = runtime

    async def read(self, request: ReadLog, *, keeps_copy: bool) -> CommittedPage | None:
        """Return a page, or None if the key holds a value. With `keeps_copy`, a replay does not depend on the log."""
        replay = self._replay
        transaction = replay.scope.transaction
        if transaction:
            transaction.log_keys.add(request.key)
            request.transaction = transaction.number
            keeps_copy = False  # A transaction's reads are never replayed.

        texts: list[str] = []

        async def fetch() -> str | None:
            nonlocal texts
            answer = await self._runtime.call(request)
            if not answer:
                return None
            page = CommittedPage(*json.loads(answer))
            texts = page.texts
            return json.dumps(msgspec.structs.astuple(_to_recorded(page)))

        stored = await replay.read(request.key, fetch, [request.start, request.last, request.limit])
        if not stored:
            return None
        recorded = _RecordedPage(*json.loads(stored))
        if recorded.entry_count and not texts:  # The read was replayed, so `fetch` has not run.
            texts = await self._restore(request, recorded, read_number=replay.reads.last_number)
        if keeps_copy and texts and recorded.copy_name not in replay.journal.values:
            replay.copies[recorded.copy_name] = texts
        return CommittedPage(log_first=recorded.log_first, log_end=recorded.log_end, start=recorded.start, texts=texts)

    async def _restore(self, request: ReadLog, recorded: _RecordedPage, *, read_number: int) -> list[str]:
        """Return the entries of a replayed read, from their copy or from the log."""
        copy: list[str] | None = await self._replay.recall(recorded.copy_name)
        if copy:
            return copy
        # If the log has grown, the same request for its last entries finds other ones.
        by_position = ReadLog(request.key, start=recorded.start, last=None, limit=recorded.entry_count)
        for candidate in (request, by_position):
            answer: str | None = await self._replay.request(candidate)
            if not answer:
                continue
            page = CommittedPage(*json.loads(answer))
            texts = page.texts[: recorded.entry_count]
            if _digest(texts) == recorded.texts_digest:
                return texts
        await self._end_attempt(request.key, read_number)

    async def _end_attempt(self, key: str, read_number: int) -> NoReturn:
        """Run the handler again with a new read, or fail the task if it has acted on the entries that are gone."""
        conflicts = self._replay.conflicts
        action = conflicts.action_after(read_number)
        if action:
            problem = f"log {key!r} was trimmed or deleted after this task read it, and {action} has followed"
            advice = "submit it again, and to prevent this, read the log inside a step"
            self._replay.fail(StaleRead(f"{problem}, so it cannot continue from what it had read; {advice}"))
        await conflicts.read_again(f"log {key!r}", read_number)


def _to_recorded(page: CommittedPage) -> _RecordedPage:
    return _RecordedPage(
        log_first=page.log_first,
        log_end=page.log_end,
        start=page.start,
        entry_count=len(page.texts),
        texts_digest=_digest(page.texts),
    )


def _digest(texts: list[str]) -> str:
    return digest(texts)[:_DIGEST_CHARS]
