"""Track which blobs state values refer to, so that they are not garbage-collected. Pure.

A write that stores a blob reference atomically also stores a holder: a row that records which key refers to the blob.
The write is refused if the garbage collector has marked the blob for deletion, so a key never refers to a blob that is
gone.
"""

from __future__ import annotations

from copy import copy

from coordinator.api.v1.blob_pb2 import BlobHead, BlobHolder, BlobUsage
from coordinator.api.v1.state_pb2 import WriteRequest
from coordinator.common.model.blob_layout import HEAD, USAGE, holder_row
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.keys import BLOB_PREFIX
from coordinator.features.blobs.reference import references_of
from worker_agent.cluster.storage.interface import Reader


def with_holders(request: WriteRequest, reader: Reader) -> WriteRequest | Refused:
    """Return the write with an added BlobHolder row for each blob reference that it stores.

    The row protects the blob from garbage collection. Returns Refused if a blob is missing, incomplete, deleted or
    marked for deletion.
    """
    result = request
    for mutation in request.mutations:
        if mutation.key.startswith(BLOB_PREFIX):
            continue
        for reference in references_of(mutation.put):
            head = BlobHead.FromString(b"".join(each.value for each in reader.get(request.user, [HEAD + reference.id])))
            is_complete = head.HasField("size_bytes") and head.size_bytes == reference.size_bytes
            if not is_complete or head.is_marked or head.is_deleted:
                message = f"key {mutation.key!r} refers to {reference}, which the user does not have; upload it again"
                return Refused(RefusalReason.PRECONDITION, message)
            result = copy(request) if result is request else result
            key, value = holder_row(reference.id, BlobHolder(key=mutation.key))
            result.mutations.add(key=key, put=value)
    return result


def blob_row_bytes(reader: Reader, user: str) -> int:
    """Estimate the bytes of a user's rows that store blobs."""
    return sum(BlobUsage.FromString(item.value).row_bytes for item in reader.get(user, [USAGE]))
