"""Normalize untrusted text, and parse untrusted URLs, in linear time. Pure.

`unicodedata.normalize` orders each run of combining marks with an insertion sort, and holds the GIL meanwhile. A run
of 100,000 marks takes 2.5 billion swaps, which stops every thread of the process. `urlsplit`, `urljoin` and the `idna`
codec call it for a host name.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator
from urllib.parse import SplitResult, urljoin, urlsplit

MARKS_MAX = 30
"""The limit of Unicode's Stream-Safe Text Format (UAX #15). No language needs a longer run."""
AUTHORITY_CHARS_MAX = 300
"""For an authority that is not ASCII. A host name has at most 253 characters."""

# `re` has no class of combining marks. This one also has symbols, between which a cut does no harm. The two halfwidth
# sound marks of Katakana count as letters, but decompose into combining marks.
_MARK = r"[^\x00-\x7f\w]|[\uff9e\uff9f]"
_RUN_OF_MARKS = re.compile(rf"((?:{_MARK}){{{MARKS_MAX}}})")
_REST_OF_LETTER = re.compile(rf"(?:{_MARK}|[\u1160-\u11ff]){{1,{MARKS_MAX}}}")
"""The vowels and final consonants of Hangul also combine with what precedes them."""
_MASK = "^"
"""Stands for a character that is not ASCII. No valid authority has it."""
_NOT_ASCII = re.compile(r"[^\x00-\x7f]")


def normalize(text: str) -> str:
    """Return a text's NFKC form, except that a run of `MARKS_MAX` combining marks or more is normalized in pieces."""
    if text.isascii():
        return text
    pieces = _RUN_OF_MARKS.split(text)
    return "".join([unicodedata.normalize("NFKC", piece) for piece in pieces])


def split_between_letters(text: str, piece_chars: int) -> Iterator[str]:
    """Yield pieces of about a size that can be normalized separately."""
    start = 0
    while start < len(text):
        rest = _REST_OF_LETTER.match(text, start + piece_chars)
        end = rest.end() if rest else start + piece_chars
        yield text[start:end]
        start = end


def split_url(url: str) -> SplitResult:
    """Split a URL like `urlsplit`. Raises ValueError if it is invalid, or if its authority is too long."""
    _check_authority(url)
    return urlsplit(url)


def join_url(base: str, reference: str) -> str:
    """Resolve a link like `urljoin`. Raises ValueError for the same URLs as `split_url`."""
    _check_authority(base)
    _check_authority(reference)
    return urljoin(base, reference)


def _check_authority(url: str) -> None:
    # `urlsplit` does not normalize ASCII, so it can find the authority in a masked copy.
    authority = urlsplit(_NOT_ASCII.sub(_MASK, url)).netloc
    if _MASK in authority and len(authority) > AUTHORITY_CHARS_MAX:
        raise ValueError(f"the URL's host has {len(authority)} characters; use at most {AUTHORITY_CHARS_MAX}")
