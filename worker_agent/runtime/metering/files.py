"""Estimate the tokens of the files in a prompt.

Each gets two estimates. The typical one must fit the budget, so that a call that can be paid for is not refused. The
generous one is held while the call runs, and is charged if the provider's count never arrives.
"""

from __future__ import annotations

import base64
import threading
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from cachetools import LRUCache, cached

from coordinator.features.threads.budget import FILE_TOKENS, TOKEN_BYTES
from worker_agent.runtime.metering.pdf_size import measure_pdf


class FileTokens(NamedTuple):
    """The two estimates."""

    typical: int
    generous: int


IMAGE = FileTokens(FILE_TOKENS, 6_000)
"""Providers scale a large image down, so its size hardly matters."""
PAGE = FileTokens(2_000, 3_000)
"""A provider reads both the text of a page and an image of it."""
WINDOW_TOKENS = 1_000_000
"""Providers refuse a longer prompt, and do not bill for it."""
UNKNOWN = FileTokens(PAGE.typical, WINDOW_TOKENS)
"""A file that cannot be measured. Hiding its pages must not make it cheaper."""
REMOTE = FileTokens(PAGE.typical, 100 * PAGE.generous)
"""A document that the prompt names by a URL or an id."""
_IMAGE_TYPES = ("image", "image_url", "input_image")


def estimate_files(parts: Iterable[Mapping[str, Any]]) -> FileTokens:
    """Return the sum for the attachments of a prompt, in the form of any API."""
    typical = 0
    generous = 0
    for part in parts:
        if generous >= WINDOW_TOKENS:  # This also bounds the work for a prompt with many files.
            break
        tokens = _estimate_part(part)
        typical += tokens.typical
        generous += tokens.generous
    return FileTokens(min(typical, WINDOW_TOKENS), min(generous, WINDOW_TOKENS))


def _estimate_part(part: Mapping[str, Any]) -> FileTokens:
    match part:
        case {"image_url": {"url": str(url)}} if url.startswith("data:"):  # Some gateways take any file this way.
            return _estimate_data_url(url)
        case {"type": kind} if kind in _IMAGE_TYPES:
            return IMAGE
        case {"file_data": str(url)} | {"file": {"file_data": str(url)}}:
            return _estimate_data_url(url)
        case {"input_audio": {"data": str(encoded), "format": audio_format}}:
            return _estimate_content(f"audio/{audio_format}", encoded)
        case {"source": {"type": "base64", "media_type": str(media_type), "data": str(encoded)}}:
            return _estimate_content(media_type, encoded)
        case {"source": {"type": "url" | "file"}} | {"file": {"file_id": _}} | {"file_id": _} | {"file_url": _}:
            return REMOTE
    # A document of plain text, or a tool's data that only looks like a file.
    return _estimate_text(len(str(part).encode(errors="replace")))


def _estimate_data_url(url: str) -> FileTokens:
    header, _, encoded = url.rpartition(",")
    return _estimate_content(header.removeprefix("data:"), encoded)


def _estimate_content(media_type: str, encoded: str) -> FileTokens:
    size_bytes = len(encoded) * 3 // 4
    if media_type.startswith("image/"):
        return IMAGE
    if media_type.startswith(("text/", "application/json")):
        return _estimate_text(size_bytes)
    # A second of sound is 10 to 32 tokens. It has 8 to 32 kB as WAV, and 1 to 16 kB if it is compressed.
    if media_type.startswith(("audio/wav", "audio/x-wav")):
        return FileTokens(size_bytes // 3_200, size_bytes // 250)
    if media_type.startswith(("audio/", "video/")):  # Video has about ten times the tokens and the bytes.
        return FileTokens(size_bytes // 1_600, size_bytes // 32)
    return _estimate_document(encoded)


def _estimate_text(size_bytes: int) -> FileTokens:
    return FileTokens(size_bytes // TOKEN_BYTES, size_bytes // 2)


# Every turn sends the files of its history again. The key is a hash, so that the cache keeps no file alive.
@cached(LRUCache(1_000), key=hash, lock=threading.Lock())
def _estimate_document(encoded: str) -> FileTokens:
    try:
        document = base64.urlsafe_b64decode(encoded + "==")  # It takes both alphabets, and ignores spare padding.
    except ValueError:
        return UNKNOWN
    size = measure_pdf(document)
    typical = max(1, size.pages) * PAGE.typical
    if not size.is_complete:
        return FileTokens(typical, WINDOW_TOKENS)
    # Tiny print can put a book on one page.
    by_text = size.pages * IMAGE.typical + _estimate_text(size.text_bytes).generous
    by_size = size.read_bytes // 16  # For text that is encoded as numbers.
    return FileTokens(typical, max(size.pages * PAGE.generous, by_text, by_size))
