"""Encode what a handler wants stored as the messages of dispatch.proto. No I/O.

Invariant: one request of the handler becomes one `AttemptWrite`, which the owner applies atomically.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

from msgspec.structs import asdict

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptWrite, ChildRequest, TurnChanges
from coordinator.api.v1.resident_pb2 import ResidentSize
from coordinator.api.v1.state_pb2 import Item, LogPage, Mutation
from coordinator.apps.threads.model import attachment_key
from coordinator.features.blobs.reference import parse_reference
from worker_agent.common.protocol.requests import Append, Changes, JournalEntry, Submission, Transact
from worker_agent.tasks.executor.owners.user_state import Reads, add_logs
from worker_agent.tasks.state.read_sets import hash_key_list


def write_of_entries(entries: Iterable[JournalEntry], attempt: int, *, thread: str = "") -> AttemptWrite:
    """Return a write that stores journal entries, each in the place for its kind. `thread` is the task's own."""
    write = AttemptWrite()
    for entry in entries:
        if entry.kind in ("output", "retraction"):
            write.outputs.add(kind=entry.kind, key=entry.key, value=entry.value)
        elif entry.kind == "event":
            _add_thread_change(write, thread=entry.key, fields=json.loads(entry.value), own_thread=thread)
        else:
            step = task_pb2.JournalEntry(attempt=attempt, **asdict(entry))
            write.steps.append(step.SerializeToString())
    return write


def _add_thread_change(write: AttemptWrite, *, thread: str, fields: dict[str, object], own_thread: str) -> None:
    change = write.thread_changes.add(thread=thread, event=fields, deletes=not fields)
    for attachment in change.event.attachments:
        blob = parse_reference(attachment.reference)
        if blob:  # A row that refers to the blob keeps it for as long as the thread exists.
            write.appends.mutations.append(_mutation(attachment_key(thread or own_thread, blob), str(blob)))


def write_of_append(request: Append, attempt: int, *, thread: str) -> AttemptWrite:
    """Return the write for an `Append`. Its changes to the user's state apply at once, without a commit."""
    write = write_of_entries(request.entries, attempt, thread=thread)
    write.is_progress = request.is_progress
    mutations = write.appends.mutations
    for key, texts in request.logs.items():
        mutations.add(key=key).log.values.extend(text.encode() for text in texts)
    for key, value in request.values.items():
        mutations.append(_mutation(key, value))
    checkpoint = request.checkpoint
    if checkpoint:  # The owner stores a resident's checkpoint only while that resident has the lease.
        write.lease.task_id = checkpoint.task_id
        write.lease.attempt = checkpoint.attempt
        write.lease.size.CopyFrom(ResidentSize(**checkpoint.size._asdict()))
        mutations.append(_mutation(checkpoint.key, checkpoint.root or None))
    return write


def write_of_transaction(request: Transact, reads: Reads, attempt: int) -> AttemptWrite:
    """Return the write for a `Transact`, given what was read for it."""
    write = AttemptWrite()
    transaction = write.transaction
    add_changes(transaction.changes, request.changes, read={})
    outcomes = write_of_entries([request.entry, request.refusal], attempt)
    transaction.accepted_step, transaction.refused_step = outcomes.steps
    for key, item in reads.values.items():
        transaction.versions[key] = item.version
    for key, bounds in reads.logs.items():
        transaction.logs[key].CopyFrom(LogPage(id=bounds.id, first=bounds.first, end=bounds.end))
    for prefix, keys_json in reads.key_lists.items():
        transaction.key_lists[prefix] = hash_key_list(keys_json)
    return write


def add_changes(target: TurnChanges, changes: Changes, read: Mapping[str, Item]) -> None:
    """Add a handler's changes to a write. Each key in `read` that it writes must still have that version."""
    target.SetInParent()  # Even without changes, this is a commit point.
    if changes.writes or changes.logs:
        mutations = []
        for key, value in changes.writes.items():
            mutation = _mutation(key, value)
            if key in read:
                mutation.expected_version = read[key].version
            mutations.append(mutation)
        target.mutations.extend(add_logs(mutations, changes))
    if changes.taken or changes.schedules or changes.children:
        schedules = {name: bytes.fromhex(text or "") for name, text in changes.schedules.items()}
        children = [child_request(each) for each in changes.children.values()]
        target.MergeFrom(TurnChanges(taken=changes.taken, schedules=schedules, children=children))


def child_request(submission: Submission) -> ChildRequest:
    """Return the request that submits a child, without the deadline that it may inherit."""
    fields = dict(vars(submission))
    del fields["is_awaited"], fields["is_detached"]
    return ChildRequest(
        submission=task_pb2.TaskSubmission(**fields),
        is_detached=submission.is_detached,
        is_awaited=submission.is_awaited,
    )


def _mutation(key: str, value: str | None) -> Mutation:
    if value is None:
        return Mutation(key=key, delete=True)
    return Mutation(key=key, put=value.encode())
