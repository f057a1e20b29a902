"""Show a PDF in an agent's tab as a page with its text. Chromium would download it, or draw it where no agent can read.

The response is replaced on its way to the page. So the PDF is requested once, by the same rules and with the same
cookies as any page, also after a click or a form.
"""

from __future__ import annotations

import base64
import html
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from worker_agent.common.conversation.files import PDF_TYPE

if TYPE_CHECKING:
    from playwright.async_api import CDPSession

PdfReader = Callable[[bytes], Awaitable[str]]
"""Returns the text of a PDF."""

BYTES_MAX = 20 << 20
TOO_LARGE = f"[This PDF cannot be read, because it is larger than {BYTES_MAX >> 20} MB.]"
NOT_A_PDF = "[This is a file to download, and not a PDF, so it cannot be read.]"
_CHUNK_BYTES = 256 << 10
_SIGNATURE = b"%PDF-"
_SIGNATURE_WITHIN_BYTES = 1024
_MEDIA_TYPES = (PDF_TYPE, "application/octet-stream", "binary/octet-stream")
"""File hosts such as GitHub and S3 send a PDF as one of the last two."""


def may_be_pdf(response: dict[str, Any]) -> bool:
    """Return whether the response in a DevTools event `Fetch.requestPaused` may be a PDF."""
    headers = {each["name"].lower(): each["value"] for each in response.get("responseHeaders", [])}
    media_type = headers.get("content-type", "").partition(";")[0].strip().lower()
    return response.get("responseStatusCode") == 200 and media_type in _MEDIA_TYPES


async def show_as_text(devtools: CDPSession, request_id: str, read: PdfReader) -> None:
    """Answer a paused request with a page that has the text of its response."""
    content = await _take_body(devtools, request_id)
    if _SIGNATURE not in content[:_SIGNATURE_WITHIN_BYTES]:
        text = NOT_A_PDF
    elif len(content) > BYTES_MAX:
        text = TOO_LARGE
    else:
        text = await read(content)
    page = "".join(f"<p>{html.escape(line)}</p>" for line in text.splitlines())
    await devtools.send(
        "Fetch.fulfillRequest",
        {
            "requestId": request_id,
            "responseCode": 200,
            "responseHeaders": [{"name": "Content-Type", "value": "text/html; charset=utf-8"}],
            "body": base64.b64encode(page.encode()).decode(),
        },
    )


async def _take_body(devtools: CDPSession, request_id: str) -> bytes:
    """Return a response's body, but stop soon after BYTES_MAX."""
    taken = await devtools.send("Fetch.takeResponseBodyAsStream", {"requestId": request_id})
    stream = {"handle": taken["stream"]}
    content = bytearray()
    try:
        while len(content) <= BYTES_MAX:
            chunk = await devtools.send("IO.read", stream | {"size": _CHUNK_BYTES})
            content += base64.b64decode(chunk["data"]) if chunk.get("base64Encoded") else chunk["data"].encode()
            if chunk["eof"]:
                break
    finally:
        await devtools.send("IO.close", stream)
    return bytes(content)
