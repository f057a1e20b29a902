"""Tell a repeat of a submission or a signal from another request with the same idempotency key. Pure.

Only callers' own keys are compared. A sender such as a webhook may change an event when it delivers that again, and
could do nothing about a refusal. So a request without a digest matches any.
"""

from __future__ import annotations

import hashlib
import json

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import TaskSignal, TaskSubmission
from coordinator.common.model.errors import IdempotencyKeyReused
from coordinator.features.blobs.reference import parse_reference


def keep_key(row: TaskRow, submission: TaskSubmission) -> None:
    """Make a new task's idempotency key last for its whole time, and bind it to the task's arguments."""
    row.keeps_key = True
    row.request_digest = _digest_request(submission)
    if row.request_digest:
        row.files_digest = submission.files_digest


def check_submission(row: TaskRow, submission: TaskSubmission) -> None:
    """Raise IdempotencyKeyReused unless a submission repeats the task that has its key."""
    has_other_files = _differ(row.files_digest, submission.files_digest)
    if not has_other_files and not _differ(row.request_digest, _digest_request(submission)):
        return
    if submission.thread:
        raise IdempotencyKeyReused(
            f"the message's id or idempotency key belongs to turn {row.task.id}, which has another message or other "
            "arguments; use a new one for each message"
        )
    raise IdempotencyKeyReused(
        f"the idempotency key belongs to task {row.task.id} ({submission.name}), which has other arguments; "
        "use a new key for each request"
    )


def keep_signal(row: TaskRow, signal: TaskSignal, digest: bytes) -> None:
    """Bind a new signal's key to its value, and forget the signals that the task no longer recognizes."""
    known_ids = {*row.signal_ids, *(each.id for each in row.task.signals)}
    for signal_id in set(row.signal_digests) - known_ids:
        del row.signal_digests[signal_id]
    row.signal_digests[signal.id] = digest


def check_signal(row: TaskRow, signal: TaskSignal, digest: bytes) -> None:
    """Raise IdempotencyKeyReused unless a signal has the same value as the earlier one with its key."""
    if _differ(row.signal_digests.get(signal.id, b""), digest):
        raise IdempotencyKeyReused(
            f"task {row.task.id} has already got signal {signal.name!r} with this idempotency key and another value; "
            "use a new key for each signal"
        )


def _differ(stored: bytes, sent: bytes) -> bool:
    return bool(stored and sent) and stored != sent


def _digest_request(submission: TaskSubmission) -> bytes:
    digest = submission.kept_key.arguments_digest
    if not digest or not submission.thread:
        return digest
    # A turn's arguments need not have its message. A repeat uploads its files again, so their references differ.
    parts: list[object] = [digest.hex(), submission.message.text]
    for attachment in submission.message.attachments:
        reference = parse_reference(attachment.reference)
        size_bytes = reference.size_bytes if reference else 0
        parts.append([attachment.filename, attachment.media_type, attachment.url, size_bytes])
    return hashlib.blake2b(json.dumps(parts).encode(), digest_size=len(digest)).digest()
