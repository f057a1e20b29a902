"""Read, open and seal journals through the State API."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from typing import Any

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.journal_pb2 import JournalBatch, JournalHead
from coordinator.api.v1.state_pb2 import Item, Mutation, ReadRequest, ScanRequest, WriteRequest
from coordinator.api.v1.task_pb2 import TASK_STATE_SUCCEEDED, TASK_STATE_TAKEN, JournalEntry, Task
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model import Clock
from coordinator.common.model.errors import VersionConflict
from coordinator.common.model.keys import GENERATION_KEY
from coordinator.common.rpc.masters import new_request_id
from worker_agent.tasks.journal import layout
from worker_agent.tasks.journal.layout import HEAD, OPEN, Address

Send = Callable[[ReadRequest | ScanRequest | WriteRequest], Awaitable[Any]]

PAGE_BYTES = 1 << 20
"""The intended size of a page, which is read on the loop that serves shards."""
PAGE_ROWS_MAX = 200


def new_head(task: Task | TaskAssignment) -> JournalHead:
    """Return the head of a journal that has not been written yet."""
    return JournalHead(submitted_unix_ms=task.submitted_unix_ms, run_unix_ms=task.run_unix_ms, caller_id=task.caller_id)


def has_ended(head: JournalHead, run_unix_ms: int) -> bool:
    """Return whether a journal has an outcome that the given run must accept."""
    is_permanent = head.state in (TASK_STATE_SUCCEEDED, TASK_STATE_TAKEN)
    return is_permanent or (bool(head.state) and head.run_unix_ms >= run_unix_ms)


def is_superseded(head: JournalHead, assignment: TaskAssignment) -> bool:
    """Return whether a later attempt has written a journal, as happens to a holder that was wrongly found dead.

    Both orders must agree, because attempt numbers can be rewound and the clock can be set back.
    """
    return head.attempt > assignment.attempt and head.claimed_unix_ms >= assignment.claimed_unix_ms


class Journals:
    """The journals of a cluster. Methods raise the errors of the state client, and can be repeated."""

    def __init__(self, send: Send, clock: Clock) -> None:
        self.send = send
        self.clock = clock

    async def read_key(self, owner: str, key: str) -> Item:
        """Return one row of a user, with version 0 if it does not exist."""
        response = await self.send(ReadRequest(user=owner, keys=[key], include_hidden=True))
        return next(iter(response.items), Item())

    async def generation(self, user: str) -> UserGeneration:
        """Return a user's generation."""
        return UserGeneration.FromString((await self.read_key(user, GENERATION_KEY)).value)

    async def head(self, address: Address) -> tuple[JournalHead, int]:
        """Return a journal's head and fence; an empty head and 0 if it does not exist."""
        item = await self.read_key(address.owner, HEAD + address.task_id)
        return JournalHead.FromString(item.value), item.version

    async def read(self, address: Address, head: JournalHead, log: str, after: int) -> list[JournalEntry]:
        """Return a page of the entries that follow index `after` in one log; empty at the end."""
        if not head.token:
            return []
        key = layout.row_key(head.token, log, after + 1)
        limit = PAGE_BYTES * (head.steps + head.outputs + head.lines) // max(1, head.bytes)
        scan = ScanRequest(
            user=address.owner,
            prefix=key[: key.rindex("/") + 1],
            from_key=key,
            limit=max(1, min(limit, PAGE_ROWS_MAX)),
            include_hidden=True,
        )
        batches = (JournalBatch.FromString(item.value) for item in (await self.send(scan)).items)
        page = [entry for batch in batches for entry in batch.entries if entry.index > after]
        # The collector deletes a long log in several writes, from its start. What it has left must not hide the gap.
        return page if log == layout.RETRACTIONS or not page or page[0].index == after + 1 else []

    def prepare(
        self,
        address: Address,
        old: JournalHead,
        fence: int,
        new: JournalHead,
        *,
        assignment: TaskAssignment | None = None,
        entries: Iterable[JournalEntry] = (),
        changes: Sequence[Mutation] = (),
    ) -> WriteRequest:
        """Complete `new`, and return the write that replaces `old` with it if the fence has not moved.

        Args:
            assignment: Required if the write creates or reopens a journal without giving it an outcome.
            changes: State changes that commit with it.
        """
        task_id = address.task_id
        request = WriteRequest(user=address.owner, request_id=new_request_id(), include_hidden=True)
        request.starts_journal = not fence and not new.state
        new.token = new.token or layout.token_prefix(task_id) + secrets.token_hex(8)
        if assignment is not None and assignment.attempt > 1:
            new.attempt, new.claimed_unix_ms = assignment.attempt, assignment.claimed_unix_ms
        # First, so that a conflict names the fence rather than a state key that a later attempt has committed.
        head_row = request.mutations.add(key=HEAD + task_id, expected_version=fence)
        layout.add_entries(request, new, entries)
        was_open = bool(fence) and not old.state
        if old.state:
            request.mutations.add(key=layout.done_key(task_id, old.finished_unix_ms), delete=True)
        if new.state:
            new.finished_unix_ms = max(self.clock.wall_ms(), old.finished_unix_ms + 1)
            summary = f"{new.token} {new.bytes + new.ByteSize()}".encode()
            request.mutations.add(key=layout.done_key(task_id, new.finished_unix_ms), put=summary)
            if was_open:
                request.mutations.add(key=OPEN + task_id, delete=True)
        elif not was_open:
            assert assignment is not None
            request.mutations.add(key=OPEN + task_id, put=assignment.SerializeToString())
        head_row.put = new.SerializeToString()
        request.mutations.extend(changes)
        return request

    async def open(self, assignment: TaskAssignment, may_continue: Callable[[], None]) -> tuple[JournalHead, int]:
        """Fence earlier attempts, and return the head and the new fence. A first attempt creates nothing.

        A journal that has ended or `is_superseded` is left unchanged. `may_continue` is called before each write, and
        raises to prevent it.
        """
        address = Address.of(assignment.task_id, assignment.user)
        while True:
            old, fence = await self.head(address)
            if has_ended(old, assignment.run_unix_ms) or is_superseded(old, assignment):
                return old, fence
            new = copy(old) if fence else new_head(assignment)
            if not fence and assignment.attempt == 1:
                return new, 0
            new.run_unix_ms = max(new.run_unix_ms, assignment.run_unix_ms)
            new.ClearField("state")
            new.error = ""
            may_continue()
            with suppress(VersionConflict):
                return new, (await self.send(self.prepare(address, old, fence, new, assignment=assignment))).version

    async def seal(
        self,
        task: Task,
        confirm: Callable[[], Awaitable[object]] | None = None,
        unless: Callable[[JournalHead], bool] = lambda _: False,
    ) -> JournalHead:
        """Give a journal the task's `closing_state` unless it has an outcome, and return the head that stands.

        A journal of a later run means that `task` is out of date, or that its record was rewound. It is sealed only if
        `confirm` then shows that the caller still owns the record, by not raising. A journal stays open if `unless`
        is true of its head.

        Raises:
            UserErased: The task's generation has ended.
        """
        address = Address.of(task.id, task.user)
        while True:
            old, fence = await self.head(address)
            if has_ended(old, task.run_unix_ms) or (not old.state and unless(old)):
                return old
            if old.run_unix_ms > task.run_unix_ms:
                if confirm is None:
                    return old
                await confirm()
            new = copy(old) if fence else new_head(task)
            new.state, new.error = task.closing_state, task.error
            new.run_unix_ms = max(new.run_unix_ms, task.run_unix_ms)
            # Written even without a known attempt: a rewound record hides one, whose commit may be on its way.
            with suppress(VersionConflict):
                request = self.prepare(address, old, fence, new)
                request.generation = task.generation
                await self.send(request)
                return new
