"""Print the likeliest encoding of the text on standard input, or nothing if it is no text. See process.py."""

from __future__ import annotations

import re
import sys

import chardet

_EXAMINED_BYTES_MAX = 1 << 20
_WORD = re.compile(rb"[\x40-\xff]+")


def likely_encoding(content: bytes) -> str | None:
    """Choose among the encodings that are still in use."""
    era = chardet.EncodingEra.MODERN_WEB
    if content.startswith(b"<"):  # XML and HTML declare their encoding, which chardet heeds only if it is a candidate.
        era |= chardet.EncodingEra.LEGACY_ISO
    elif b"\0" not in content and not content.isascii():  # It is neither UTF-16 nor ISO-2022.
        # A table's numbers would drown the words that tell encodings apart.
        content = b" ".join(word for word in _WORD.findall(content) if not word.isascii())
    return chardet.detect(content, encoding_era=era, max_bytes=_EXAMINED_BYTES_MAX, prefer_superset=True)["encoding"]


if __name__ == "__main__":
    sys.stdout.write(likely_encoding(sys.stdin.buffer.read()) or "")
