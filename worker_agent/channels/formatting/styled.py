"""Text with formatted ranges, and how to divide it into messages."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import Literal

Style = Literal["bold", "italic", "strikethrough", "code", "code_block", "quote", "link"]
SPANS_MAX = 100
"""The most formatting spans in one message. Telegram ignores any further ones, which would lose their links."""
_URL = re.compile(r"https?://\S+")
_NOT_SPACE = re.compile(r"\S")
_NOT_LINE_BREAK = re.compile(r"[^\n]")


@dataclass(frozen=True)
class Span:
    """The style of the characters `text[start:end]`. Spans can be nested."""

    style: Style
    start: int
    end: int
    value: str = ""
    """A link's URL, or a code block's language."""


@dataclass(frozen=True)
class Styled:
    """A text without markup, and its spans in the order of their starts."""

    text: str
    spans: list[Span] = field(default_factory=list)


def utf16_length(text: str) -> int:
    """Return a text's length as providers count it. Most emoji count twice."""
    return len(text.encode("utf-16-le", "replace")) // 2


def split(whole: Styled, chars_max: int, *, chars_preferred: int = 0) -> list[Styled]:
    """Divide a text into parts of at most `chars_max` UTF-16 units. A code block that fits into one stays whole.

    With `chars_preferred`, a part is longer than that only to keep a URL whole.
    """
    parts = []
    start = _skip_space(whole, 0)
    while start < len(whole.text):
        end = _end_of_part(whole, start, chars_preferred or chars_max)
        if chars_preferred:
            end = _end_outside_url(whole.text, start, end, chars_max)
        text = whole.text[start:end].rstrip()
        if text:
            parts.append(Styled(text, _spans_within(whole.spans, start, start + len(text))))
        start = _skip_space(whole, end)
    return parts


def _skip_space(whole: Styled, position: int) -> int:
    """Return where the next part starts. A line of code keeps its indentation."""
    word = _NOT_SPACE.search(whole.text, position)
    end = word.start() if word else len(whole.text)
    for span in whole.spans:
        if span.style == "code_block" and span.start < end and span.end > position:
            indentation = _NOT_LINE_BREAK.search(whole.text, max(position, span.start), min(end, span.end))
            if indentation:
                return indentation.start()
    return end


def _end_of_part(whole: Styled, start: int, chars_max: int) -> int:
    # A character that needs two units is dropped if the limit falls between them.
    units = whole.text[start : start + chars_max].encode("utf-16-le", "replace")[: 2 * chars_max]
    limit = start + len(units.decode("utf-16-le", "ignore"))
    spans = _spans_within(whole.spans, start, limit)
    if len(spans) > SPANS_MAX:
        limit = start + max(1, spans[SPANS_MAX].start)
    if limit == len(whole.text):
        return limit

    end = _last_break(whole.text, start, limit)
    block = _code_block_at(whole, end)
    if block is None:
        return end
    if block.end <= limit:
        return block.end
    fits_alone = utf16_length(whole.text[block.start : block.end]) <= chars_max
    return block.start if fits_alone and block.start > start else end


def _end_outside_url(text: str, start: int, end: int, chars_max: int) -> int:
    """Move a part's end that is inside a URL behind that URL, or else in front of it."""
    for url in _URL.finditer(text, start, start + chars_max + 1):
        if not url.start() < end < url.end():
            continue
        if utf16_length(text[start : url.end()]) <= chars_max:
            return url.end()
        if url.start() > start:
            return url.start()
    return end


def _last_break(text: str, start: int, limit: int) -> int:
    """Return the end of a paragraph, or else of a line or a word, if there is one in the second half of a range."""
    for separator in ("\n\n", "\n", " "):
        end = text.rfind(separator, (start + limit) // 2, limit)
        if end > start:
            return end
    return limit


def _code_block_at(whole: Styled, position: int) -> Span | None:
    blocks = (each for each in whole.spans if each.style == "code_block")
    return next((each for each in blocks if each.start <= position < each.end), None)


def _spans_within(spans: list[Span], start: int, end: int) -> list[Span]:
    """Return the spans that overlap a range, clipped to it and with offsets relative to `start`."""
    return [
        replace(each, start=max(each.start, start) - start, end=min(each.end, end) - start)
        for each in spans
        if each.start < end and each.end > start
    ]
