"""What a call with a file needs to start, and what it holds."""

import base64
from pathlib import Path
from typing import Any

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.usage import Usage
from tests.support.pdf import pdf_with_text
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.llm.formats import describe, gemini_as_chat
from worker_agent.runtime.metering.call import ModelResponse
from worker_agent.runtime.metering.files import DOCUMENT, IMAGE, WINDOW_TOKENS, FileTokens
from worker_agent.runtime.metering.prices import Prices

PDF = "application/pdf"


def estimates(part: dict[str, Any], model: str = "unlisted") -> FileTokens:
    """Return the tokens of a prompt, without the few of its framing."""
    request = describe("chat/completions", "", {"model": model, "messages": [{"role": "user", "content": [part]}]}, 100)
    most = Prices(SdkSettings.from_config(ClusterConfig(), Path())).price_most(request)
    return FileTokens(request.input_tokens // 100 * 100, int(most.input_tokens) // 100 * 100)


def file(content: bytes, media_type: str = PDF) -> dict[str, Any]:
    return {"type": "input_file", "file_data": f"data:{media_type};base64,{base64.b64encode(content).decode()}"}


@pytest.mark.parametrize("pdf", [pdf_with_text("Hi."), b"/Type/Page " * 5_000], ids=["small", "large"])
def test_the_bytes_of_a_document_do_not_matter_in_any_api(pdf: bytes) -> None:
    inline = {"inlineData": {"mimeType": PDF, "data": base64.urlsafe_b64encode(pdf).decode()}}
    for part in (
        file(pdf),
        {"type": "file", "file": file(pdf)},
        {"type": "input_file", "file_id": "file-1"},
        {"type": "document", "source": {"type": "base64", "media_type": PDF, "data": base64.b64encode(pdf).decode()}},
        gemini_as_chat({"contents": {"parts": inline}})["messages"][0]["content"][0],
    ):
        assert estimates(part) == DOCUMENT


def test_other_files_count_by_their_kind_and_size() -> None:
    """A tool's data that looks like a file is only text."""
    assert estimates(file(bytes(90_000), "image/png")) == IMAGE
    assert estimates(file(bytes(90_000), "text/csv")).generous == 90_000
    assert estimates({"type": "document", "source": {"type": "text", "data": "x" * 90_000}}).generous == 90_000
    assert estimates(file(bytes(96_000), "audio/ogg")).generous == 3_000
    assert estimates({"type": "file", "path": "notes.txt"}).generous == 0


@pytest.mark.parametrize(("model", "expected"), [("gpt-4o", 128_000), ("unlisted", WINDOW_TOKENS)])
def test_a_document_holds_what_its_model_can_read(model: str, expected: int) -> None:
    assert estimates(file(b"%PDF"), model).generous == expected


@pytest.mark.parametrize(
    ("model", "part", "billed_tokens"),
    [
        ("claude-sonnet-4-5", {"type": "text", "text": "1,a;" * 190_000}, 760_000),
        ("claude-sonnet-4-5", file(b"%PDF"), WINDOW_TOKENS),
        ("gpt-4o", {"type": "text", "text": "1,a;" * 100_000}, 400_000),
    ],
    ids=["text in the dearer tier", "a document in the dearer tier", "text beyond the listed window"],
)
def test_the_hold_covers_a_prompt_beyond_the_listed_window(
    model: str, part: dict[str, Any], billed_tokens: int
) -> None:
    """Otherwise parallel calls overdraw a budget by as much as each costs more than it holds."""
    prices = Prices(SdkSettings.from_config(ClusterConfig(), Path()))
    request = describe("chat/completions", "", {"model": model, "messages": [{"role": "user", "content": [part]}]}, 100)
    billed_usd = prices.price(request, ModelResponse(Usage(billed_tokens, output_tokens=100))).cost_usd
    held_usd = prices.price_most(request).cost_usd
    assert billed_usd
    assert held_usd
    assert held_usd >= billed_usd
