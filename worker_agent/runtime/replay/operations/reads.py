"""Replay or record what a handler reads through `ctx`.

The invariant: a replay sees what the earlier attempt saw, if anything that depends on it was stored. A read shares the
next write, so it costs no write of its own, and is never stored if nothing follows it.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable

from worker_agent.common.protocol.requests import ReadState, Runtime
from worker_agent.errors import StaleRead
from worker_agent.runtime.invoke import current_caller
from worker_agent.runtime.replay.commits import Commits
from worker_agent.runtime.replay.conflicts import overwritten_by_branch
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.matching import Matcher
from worker_agent.runtime.replay.scopes import CallScope, Scopes
from worker_agent.runtime.replay.values import RecordedValues
from worker_agent.runtime.replay.waits import Waits


class Reads:
    """Replays or records one attempt's reads, and tracks them for conflict detection."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        journal: Journal,
        scopes: Scopes,
        values: RecordedValues,
        matcher: Matcher,
        commits: Commits,
        waits: Waits,
    ) -> None:
        self.last_number = 0
        """The number of the entry of the read that has just returned."""
        self._runtime = runtime
        self._journal = journal
        self._values = values
        self._scopes = scopes
        self._matcher = matcher
        self._commits = commits
        self._waits = waits

    async def read(self, key: str, fetch: Callable[[], Awaitable[str | None]], question: object = None) -> str | None:
        """Replay or record a read: the value of `key`, or the answer to a JSON `question` about it, from `fetch`.

        Reads by the scope's own asyncio task are not ordered, so a deployment may add and remove them. Reads by other
        asyncio tasks and threads are ordered.
        """
        scope = self._scopes.current()
        if scope.transaction:  # Its function never resumes halfway, so its reads are not recorded.
            if question is not None:
                return await fetch()
            current = await self._runtime.call(ReadState(key, transaction=scope.transaction.number))
            scope.transaction.texts[key] = current
            return current
        is_own = current_caller() is scope.owner
        # Own reads are counted anew after each commit point, so that an added one cannot take the entry of a read
        # after a wait. Other branches pass the commit points at no fixed place in their code.
        commits_passed = self._commits.passed if is_own else None
        path = scope.next_path("r" + digest([key, question, commits_passed])[:16])
        call = self._matcher.begin("read", scope, path=path, name=key, role="read")
        if is_own:
            call.is_ordered = False

        async def fetch_and_record() -> str | None:
            if self._commits.in_flight:  # Until then, the worker answers with the values from before that commit.
                await self._commits.until_answered()
            text = await fetch()
            call.value = json.dumps(text)
            await self._matcher.end(call)
            return text

        recorded = self._journal.unmatched.get(path, call)
        epoch = self._commits.seen.versions.epoch
        self._waits.open_reads += 1
        try:
            text = await self._matcher.replay_or_run(call, run=fetch_and_record, decode=_decode)
        finally:
            self._waits.open_reads -= 1
            self._waits.note_change()
        self.last_number = call.number or recorded.number  # Only a call that has run gets a number.
        if question is not None:
            return text
        seen = self._commits.seen
        if scope.step:
            seen.add_step_read(key, text, step_name=scope.name)
        else:
            is_fetched = call.number > 0 and epoch == seen.versions.epoch
            if seen.would_replace_after_transaction(key, self.last_number):  # Rule 5 of ../state/seen.py.
                self._commits.branch_writes.add_write(key, current_caller())
            seen.add_own_read(key, text, entry_number=self.last_number, is_fetched=is_fetched)
        return text

    # The branches of one handler; see ../state/branch_writes.py

    def note_get(self, key: str) -> None:
        """Register a read of a key, committed or not, by the current asyncio task or thread, to detect lost updates."""
        scope = self._scopes.current()
        if scope.transaction:
            inside = scope.transaction.branch_writes
            inside.add_read(key, current_caller(), inside.counts.get(key, 0))
        self._add_read(scope, key, self._commits.branch_writes.counts.get(key, 0))

    def note_put(self, key: str) -> StaleRead | None:
        """Register a write of a key by the current asyncio task or thread.

        Return an error if it overwrites an update that another one has made since this one read the key.
        """
        transaction = self._scopes.current().transaction
        is_lost = (transaction or self._commits).branch_writes.add_write(key, current_caller())
        if not is_lost or (self._commits.is_behind and not transaction):  # What has been committed must stand.
            return None
        return overwritten_by_branch(f"state key {key!r}")

    def record_reads_of_step(self, step: CallScope) -> None:
        """Record which keys a step has read, because a replay skips it."""
        self._values.remember(_keys_name(step.path), step.writes_seen)

    async def adopt_reads_of_step(self, path: str) -> None:
        """Count the reads of a step that has returned as those of its caller."""
        writes_seen = await self._values.recall(_keys_name(path)) or {}
        for key, count in writes_seen.items():
            self._add_read(self._scopes.current(), key, count)

    def _add_read(self, scope: CallScope, key: str, count: int) -> None:
        if not scope.step:
            self._commits.branch_writes.add_read(key, current_caller(), count)
            return
        for each in scope.chain():
            each.writes_seen.setdefault(key, count)


def _keys_name(step_path: str) -> str:
    return f"keys {digest(step_path)}"


def _decode(record: CallRecord, stored: str) -> str | None:
    text: str | None = json.loads(stored)
    return text
