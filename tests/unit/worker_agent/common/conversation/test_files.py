"""Files are told from text by the shape of their parts."""

import base64
import json
from typing import Any

import pytest

from coordinator.apps.threads.model import attachment_key
from coordinator.common.model.errors import PayloadTooLarge
from coordinator.features.blobs.reference import Reference
from worker_agent.common.conversation.budget import FILE_TOKENS
from worker_agent.common.conversation.files import inline_file, result_text, texts_between_marks
from worker_agent.runtime.llm.dialect import CHAT, FILE_LEFT_OUT
from worker_agent.runtime.llm.messages import estimate_tokens
from worker_agent.runtime.replay.event_files import EventWithFiles, with_attachments
from worker_agent.sdk.threads import result_entry
from worker_agent.tasks.executor.owners.writes import write_of_entries

CONTENT = b"\xff\xfe" * 10_240
DATA = base64.b64encode(CONTENT).decode()
PDF = "application/pdf"
URL = f"data:{PDF};base64,{DATA}"
MARK = "[File a.pdf (application/pdf, 20 KiB)]"
PARTS = [
    {"kind": "binary", "data": base64.urlsafe_b64encode(CONTENT).decode(), "media_type": PDF, "identifier": "a.pdf"},
    {"kind": "document-url", "url": URL, "identifier": "a.pdf"},
    {"type": "file", "file": {"file_data": URL, "filename": "a.pdf"}},
    {"type": "input_file", "file_data": DATA, "filename": "a.pdf"},
    {"type": "file", "base64": DATA, "mime_type": PDF, "extras": {"filename": "a.pdf"}},
    {"type": "file", "source_type": "base64", "data": DATA, "mime_type": PDF, "metadata": {"filename": "a.pdf"}},
    {"type": "media", "data": DATA, "mime_type": PDF, "filename": "a.pdf"},
    {"type": "document", "source": {"type": "base64", "data": DATA, "media_type": PDF}, "title": "a.pdf"},
    {"type": "resource", "resource": {"uri": "file:///docs/a.pdf", "mimeType": PDF, "blob": DATA}},
]


@pytest.mark.parametrize("part", PARTS)
def test_every_form_of_a_file_is_recognized(part: dict[str, Any]) -> None:
    """A file has a mark, a fixed estimate and its bytes, and can be left out even if it is the whole result."""
    assert result_text(part) == MARK
    assert result_text({"pages": [part]}) == json.dumps({"pages": [MARK]})
    assert estimate_tokens(part) == FILE_TOKENS
    assert inline_file(part).content() == CONTENT
    (message,) = CHAT.without_files([{"role": "tool", "content": part}])
    assert message["content"] == [{"type": "text", "text": FILE_LEFT_OUT}]


@pytest.mark.parametrize(
    "data",
    [
        [{"type": "file", "name": "a.pdf", "size": 5}],
        {"type": "image", "url": "https://example.com/a.png"},
        {"type": ["file"], "base64": "AAAA"},
        {"kind": "binary", "label": "tree"},
    ],
)
def test_data_that_resembles_a_file_stays_as_it_is(data: object) -> None:
    """Only a part with a file's bytes is replaced."""
    assert result_text(data) == json.dumps(data)


def test_a_mark_is_found_whatever_the_name() -> None:
    """A name with brackets and line breaks stays inside its mark."""
    audio = {"type": "audio", "base64": "AAA=", "mime_type": "Audio/OGG; codecs=opus", "filename": "a]\n[b" * 99}
    text = result_text(["before", audio, "after"])
    assert "(audio/ogg, 2 B)]" in text
    assert texts_between_marks(text) == ["before\n", "\nafter"]


class Blobs:
    """Has every blob already, unless it is full."""

    def __init__(self, *, is_full: bool = False) -> None:
        self._is_full = is_full

    async def open(self, digest: str) -> tuple[str, bool]:
        if self._is_full:
            raise PayloadTooLarge("over the quota")
        return "a" * 32, True


@pytest.mark.parametrize(("cluster_version", "is_full", "count"), [(3, False, 1), (2, False, 0), (3, True, 0)])
async def test_a_thread_keeps_what_it_can(cluster_version: int, is_full: bool, count: int) -> None:
    """The thread keeps a readable PDF if its cluster and its quota allow that, and in any case the mark."""
    broken = {"type": "image", "base64": "A", "mime_type": "image/png"}
    entry = result_entry("call", [PARTS[0], broken])
    assert isinstance(entry, EventWithFiles)
    stored = await with_attachments(entry, Blobs(is_full=is_full), cluster_version=cluster_version)
    write = write_of_entries([stored], attempt=1, thread="main")
    assert write.thread_changes[0].event.text.startswith(MARK)
    key = attachment_key("main", Reference("a" * 32, len(CONTENT)))
    assert [each.key for each in write.appends.mutations] == [key] * count


def test_a_result_that_only_resembles_a_file_part_stays_text():
    """A tool may describe a file whose content is plain text."""
    assert inline_file({"type": "file", "data": "a,b\n1,2", "mime_type": "text/csv"}) is None
