"""Store the images and PDFs of a tool's result as the attachments of its thread event.

The event's text has a mark for every file. So a file that cannot be stored is left out, and never fails a tool that has
already had its effect.
"""

from __future__ import annotations

import json
import logging

from coordinator.apps.threads.model import ATTACHMENT_BYTES_MAX, ATTACHMENTS_MAX
from coordinator.common.model.errors import PayloadTooLarge
from coordinator.features.blobs.transfer import BlobStore, in_bulk_thread, upload
from worker_agent.common.conversation.files import PDF_TYPE, InlineFile
from worker_agent.common.protocol.requests import JournalEntry

ATTACHMENTS_VERSION_MIN = 3
"""The first cluster version at which a "tool" event has attachments."""
_log = logging.getLogger("task")


class EventWithFiles(JournalEntry, frozen=True):
    """An event that `with_attachments` must complete before it is written."""

    files: tuple[InlineFile, ...] = ()


async def with_attachments(event: EventWithFiles, blobs: BlobStore, *, cluster_version: int) -> JournalEntry:
    """Upload an event's files, and return the event that refers to them."""
    fields = json.loads(event.value)
    if cluster_version >= ATTACHMENTS_VERSION_MIN:
        fields["attachments"] = await _upload(event.files, blobs)
    return JournalEntry(event.kind, event.key, value=json.dumps(fields, ensure_ascii=False))


async def _upload(files: tuple[InlineFile, ...], blobs: BlobStore) -> list[dict[str, str]]:
    attachments: list[dict[str, str]] = []
    room_bytes = ATTACHMENT_BYTES_MAX
    for file in files:
        # Few models take any other type, and the next turn may call another model.
        is_portable = file.media_type.startswith("image/") or file.media_type == PDF_TYPE
        if not is_portable or file.size_bytes > room_bytes or len(attachments) == ATTACHMENTS_MAX:
            continue
        content = await in_bulk_thread(file.content)
        if not content:
            continue
        try:
            reference = await upload(blobs, content)
        except PayloadTooLarge as error:
            _log.warning("the thread keeps only the name of a tool's file: %s", error)
            continue
        room_bytes -= len(content)
        filename = file.name.encode(errors="replace").decode()
        attachments.append({"media_type": file.media_type, "filename": filename, "reference": str(reference)})
    return attachments
