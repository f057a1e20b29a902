"""Print the likeliest encoding of the text on standard input, or nothing if it is no text. See process.py."""

from __future__ import annotations

import re
import sys

import chardet

USUAL_ENCODING = "Windows-1252"
USUAL_BONUS = 0.015
"""Is added to its confidence. A few accents fit several encodings equally well, and this one is the most common."""
_WORD = re.compile(rb"[\x40-\xff]+")


def likely_encoding(content: bytes) -> str | None:
    """Choose among the encodings that are still in use."""
    if b"\0" not in content:  # It is not UTF-16. A table's numbers would drown the words that tell encodings apart.
        content = b" ".join(word for word in _WORD.findall(content) if not word.isascii())
    candidates = chardet.detect_all(
        content, ignore_threshold=True, encoding_era=chardet.EncodingEra.MODERN_WEB, prefer_superset=True
    )
    best = candidates[0]
    for each in candidates:
        if each["encoding"] == USUAL_ENCODING and each["confidence"] + USUAL_BONUS >= best["confidence"]:
            return USUAL_ENCODING
    return best["encoding"]


if __name__ == "__main__":
    sys.stdout.write(likely_encoding(sys.stdin.buffer.read()) or "")
