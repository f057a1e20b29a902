"""Print the likeliest encoding of the text on standard input, or nothing if it is no text. See process.py."""

from __future__ import annotations

import sys

import chardet

_EXAMINED_BYTES_MAX = 1 << 20


def likely_encoding(content: bytes) -> str | None:
    """Choose among the encodings that are still in use."""
    era = chardet.EncodingEra.MODERN_WEB
    if content.startswith(b"<"):  # XML and HTML declare their encoding, which chardet heeds only if it is a candidate.
        era |= chardet.EncodingEra.LEGACY_ISO
    return chardet.detect(content, encoding_era=era, max_bytes=_EXAMINED_BYTES_MAX, prefer_superset=True)["encoding"]


if __name__ == "__main__":
    sys.stdout.write(likely_encoding(sys.stdin.buffer.read()) or "")
