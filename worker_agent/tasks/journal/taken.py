"""The journal of a message that another task has taken with `ctx.take_pending`.

The taker's commit also creates the message's journal, on condition that it has none, with the outcome TAKEN. A message
that runs or is sealed creates its journal on the same condition. So exactly one of them succeeds, whatever the queue
records say: either the taker's changes cover the message, or the message is a task of its own.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Sequence
from copy import copy
from typing import Protocol

from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.state_pb2 import Mutation, ReadRequest
from coordinator.api.v1.task_pb2 import TASK_STATE_SUCCEEDED, TASK_STATE_TAKEN, PendingTask, Task
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.features.blobs.reference import parse_reference
from coordinator.features.blobs.remote import RemoteBlobs
from worker_agent.tasks.journal.layout import HEAD, Address, token_prefix
from worker_agent.tasks.journal.store import Journals


class BlobRouter(Protocol):
    """The part of the router that reaches a user's blobs."""

    def blobs(self, user: str) -> RemoteBlobs: ...


def taken_rows(journals: Journals, taker: Address, message_ids: Iterable[str]) -> list[Mutation]:
    """Return the rows that the taker's commit must include."""
    rows: list[Mutation] = []
    for message_id in message_ids:
        token = token_prefix(taker.task_id) + secrets.token_hex(8)
        head = JournalHead(token=token, state=TASK_STATE_TAKEN, taker_id=taker.task_id)
        rows += journals.prepare(Address(taker.owner, message_id), JournalHead(), 0, head).mutations
    for row in rows:
        row.expected_version = 0
    return rows


async def without_journal(journals: Journals, user: str, messages: Sequence[PendingTask]) -> list[PendingTask]:
    """Return the messages that a commit can take. A rewound record, or a reused key, hides that one has started."""
    if not messages:
        return []
    request = ReadRequest(user=user, keys=[HEAD + each.id for each in messages], include_hidden=True)
    existing = {item.key for item in (await journals.send(request)).items if item.version}
    return [each for each in messages if HEAD + each.id not in existing]


async def settle(journals: Journals, router: BlobRouter, message: Task) -> tuple[JournalHead, JournalHead]:
    """Return the heads of a taken message and of its taker. Raises the errors of the state client.

    The taker's result is copied, because the message's key or parent may need it after the taker is collected.
    """
    address = Address.of(message.id, message.user)
    head, fence = await journals.head(address)
    taker = JournalHead()
    if taker_id := head.taker_id or message.taker_id:
        taker, _ = await journals.head(Address.of(taker_id, message.user))
    if head.state != TASK_STATE_TAKEN or taker.state != TASK_STATE_SUCCEEDED:
        return head, taker
    if reference := parse_reference(taker.result):
        try:
            await router.blobs(message.user).hold(reference, BlobHolder(task_id=message.id, task_user=message.user))
        except Refused as error:
            if error.reason is not RefusalReason.NOT_FOUND:
                raise
            return head, JournalHead()  # As if the taker had been collected.
    new = copy(head)
    new.state, new.result = TASK_STATE_SUCCEEDED, taker.result
    new.submitted_unix_ms, new.caller_id = message.submitted_unix_ms, message.caller_id
    await journals.send(journals.prepare(address, head, fence, new))
    return new, taker
