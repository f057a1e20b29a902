"""Estimate the tokens of the files in a prompt.

Each gets two estimates. The typical one must fit the budget, so that a call that can be paid for is not refused. The
generous one is held by the user's budget while the call runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from worker_agent.common.conversation.budget import FILE_TOKENS, TOKEN_BYTES


class FileTokens(NamedTuple):
    """The estimated tokens of one or more files: a typical value and a generous upper estimate."""

    typical: int
    generous: int


IMAGE = FileTokens(FILE_TOKENS, 6_000)
"""The token estimates for any image. Providers scale a large image down, so its size hardly matters."""
WINDOW_TOKENS = 1_000_000
"""The assumed largest context window, which caps the estimates. Providers refuse a longer prompt without billing."""
DOCUMENT = FileTokens(2_000, WINDOW_TOKENS)
"""The token estimates for a document, such as a PDF: typically one page, and at most a whole context window.

The sender controls the file's bytes, so only the provider can count its pages reliably.
"""
_IMAGE_TYPES = ("image", "image_url", "input_image")


def estimate_files(parts: Iterable[Mapping[str, Any]]) -> FileTokens:
    """Return the total estimated tokens of a prompt's file parts, which may be in the format of any API."""
    typical = 0
    generous = 0
    for part in parts:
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
            return DOCUMENT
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
    return DOCUMENT


def _estimate_text(size_bytes: int) -> FileTokens:
    return FileTokens(size_bytes // TOKEN_BYTES, size_bytes)
