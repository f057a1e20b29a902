"""Replay or record what a handler reads through `ctx`.

The invariant: a replay sees what the earlier attempt saw, if anything that depends on it was stored. A read shares the
next write, so it costs no write of its own, and is never stored if nothing follows it.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable

from worker_agent.runtime.invoke import current_caller
from worker_agent.runtime.replay.commits import Commits
from worker_agent.runtime.replay.identity import digest
from worker_agent.runtime.replay.matching import Matcher
from worker_agent.runtime.replay.records import CallRecord
from worker_agent.runtime.replay.scopes import Scopes
from worker_agent.runtime.replay.waits import Waits


class Reads:
    """The reads of one attempt."""

    def __init__(self, *, scopes: Scopes, matcher: Matcher, commits: Commits, waits: Waits) -> None:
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
        is_own = current_caller() is scope.owner
        # Own reads are counted anew after each commit point, so that an added one cannot take the entry of a read
        # after a wait. Other branches pass the commit points at no fixed place in their code.
        commits_passed = self._commits.passed if is_own else None
        path = scope.next_path("r" + digest([key, question, commits_passed])[:16])
        call = self._matcher.begin("read", scope, path=path, name=key, role="read")
        if is_own:
            call.is_ordered = False

        async def fetch_and_record() -> str | None:
            text = await fetch()
            call.value = json.dumps(text)
            await self._matcher.end(call)
            return text

        self._waits.open_reads += 1
        try:
            text = await self._matcher.replay_or_run(call, run=fetch_and_record, decode=_decode)
        finally:
            self._waits.open_reads -= 1
            self._waits.note_change()
        if question is None:
            # Only a call that has run gets a number.
            self._commits.seen.add(key, text, is_replayed=not call.number)
            if scope.step:
                self._commits.note_read_in_step(key, text, step_name=scope.name)
        return text


def _decode(record: CallRecord, stored: str) -> str | None:
    text: str | None = json.loads(stored)
    return text
