"""What a call with a file is charged if the provider's count never arrives."""

import base64
import io
import zlib
from pathlib import Path
from typing import Any

import pytest
from pypdf import PdfWriter

from coordinator.common.config.settings import ClusterConfig
from tests.support.packed_pdf import packed_pdf, stream
from worker_agent.protocol.settings import SdkSettings
from worker_agent.runtime.llm.formats import describe, gemini_as_chat
from worker_agent.runtime.llm.reading import PartialReply
from worker_agent.runtime.metering.files import IMAGE, PAGE, REMOTE, WINDOW_TOKENS
from worker_agent.runtime.metering.pdf_size import READ_BYTES_MAX, STREAMS_MAX
from worker_agent.runtime.metering.prices import Prices

PDF = "application/pdf"


def charged(*parts: dict[str, Any]) -> float:
    """Return the tokens of an interrupted call, without the few of its framing."""
    body = {"messages": [{"role": "user", "content": parts}]}
    reading = PartialReply(describe("chat/completions", "", body, 100))
    reading.is_billable = True
    assert reading.usage().tokens <= reading.request.input_tokens_max
    return round(reading.usage().tokens, -2)


def file(content: bytes, media_type: str = PDF) -> dict[str, Any]:
    return {"type": "input_file", "file_data": f"data:{media_type};base64,{base64.b64encode(content).decode()}"}


def test_a_document_counts_by_its_pages_in_every_api() -> None:
    """Its bookmarks do not count."""
    writer = PdfWriter()
    for number in range(100):
        writer.add_blank_page(600, 800)
        writer.add_outline_item(title="One", page_number=number)
        writer.add_outline_item(title="Two", page_number=number)
    written = io.BytesIO()
    writer.write(written)
    pdf = written.getvalue()
    inline = {"inlineData": {"mimeType": PDF, "data": base64.urlsafe_b64encode(pdf).decode()}}
    for part in (
        file(pdf),
        {"type": "file", "file": file(pdf)},
        {"type": "document", "source": {"type": "base64", "media_type": PDF, "data": base64.b64encode(pdf).decode()}},
        gemini_as_chat({"contents": {"parts": inline}})["messages"][0]["content"][0],
    ):
        assert charged(part) == 100 * PAGE.generous


@pytest.mark.parametrize("page", [b"<</Type/Page>>", b"<</Type/P#61ge>>", b"<<>>"])
def test_compressed_pages_are_counted(page: bytes) -> None:
    """They need not spell out that they are pages."""
    assert charged(file(packed_pdf(100, page=page).replace(b"ObjStm", b"Ob#6aStm"))) == 100 * PAGE.generous


HIDDEN = {
    "encrypted": packed_pdf(100, pack=lambda objects: zlib.compress(objects)[::-1]),
    "compressed twice": packed_pdf(100, pack=lambda objects: zlib.compress(zlib.compress(objects))),
    "behind a bomb": stream(zlib.compress(bytes(READ_BYTES_MAX))) + packed_pdf(100),
    "behind many streams": stream(b"") * (STREAMS_MAX + 1) + packed_pdf(100),
    "one page many times": b"<</Kids [3 0 R 3 0 R]>>",
    "tiny print": stream(zlib.compress(b"BT (%s) Tj ET" % (b"word " * 500_000))),
}


@pytest.mark.parametrize("trick", HIDDEN)
def test_hiding_pages_does_not_make_a_document_cheaper(trick: str) -> None:
    """One page is in plain sight, as a decoy."""
    assert charged(file(packed_pdf(1) + HIDDEN[trick])) == WINDOW_TOKENS


def test_other_files_count_by_their_kind_and_size() -> None:
    """A tool's data that looks like a file is only text."""
    assert charged(file(bytes(90_000), "image/png")) == IMAGE.generous
    assert charged(file(bytes(90_000), "text/csv")) == 45_000
    assert charged({"type": "document", "source": {"type": "text", "data": "x" * 90_000}}) == 45_000
    assert charged(file(bytes(96_000), "audio/ogg")) == 3_000
    assert charged({"type": "input_file", "file_id": "file-1"}) == REMOTE.generous
    assert charged({"type": "file", "path": "notes.txt"}) == 0


@pytest.mark.parametrize(("model", "expected"), [("gpt-4o", 128_000), ("unlisted", WINDOW_TOKENS)])
def test_a_document_costs_no_more_than_its_model_can_read(model: str, expected: int) -> None:
    """Bank statements are often encrypted, and a Stop must not spend the day's budget."""
    body = {"model": model, "messages": [{"role": "user", "content": [file(HIDDEN["encrypted"])]}]}
    reading = PartialReply(describe("chat/completions", "", body, 100))
    reading.is_billable = True
    prices = Prices(SdkSettings.from_config(ClusterConfig(), Path()))
    assert round(prices.price(reading.request, reading.response()).input_tokens, -2) == expected
