"""Render Markdown for a channel: as text with spans, as plain text, or as parts that are Markdown themselves."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import takewhile

from markdown_it.token import Token

from worker_agent.channels.formatting.parsing import link_note, parser
from worker_agent.channels.formatting.styled import Span, Style, Styled, split, utf16_length

COLUMN_CHARS_MAX = 40
"""The maximum width to which a table's column is padded. A longer cell is kept whole, and widens only its own row."""
_INLINE_STYLES: dict[str, Style] = {"strong": "bold", "em": "italic", "s": "strikethrough"}
"""The span style for each inline HTML tag."""


def to_spans(source: str) -> Styled:
    """Return the text without markup, and its formatting. A table becomes a code block."""
    return _render(source, is_plain=False)


def to_plain(source: str) -> Styled:
    """Return a text that needs no formatting: a link is followed by its URL. The spans only mark the code blocks."""
    styled = _render(source, is_plain=True)
    return Styled(styled.text, [each for each in styled.spans if each.style == "code_block"])


def split_source(source: str, chars_max: int) -> list[str]:
    """Divide Markdown into parts. A code block that is too long for one becomes several blocks."""
    lines = re.split(r"\r\n?|\n", source)
    text = ""
    blocks = []
    next_line = 0
    for token in parser().parse(source):
        if token.type != "fence" or token.map is None:
            continue
        first_line, end_line = token.map
        text += "".join(f"{line}\n" for line in lines[next_line:first_line])
        for block in _fitting_blocks("\n".join(lines[first_line:end_line]), token, chars_max):
            blocks.append(Span("code_block", len(text), len(text) + len(block)))
            text += f"{block}\n"
        next_line = end_line
    text += "\n".join(lines[next_line:])
    return [part.text for part in split(Styled(text, blocks), chars_max)]


def _fitting_blocks(source: str, fence: Token, chars_max: int) -> list[str]:
    opening = f"{fence.markup}{_language(fence)}\n"
    closing = f"\n{fence.markup}"
    room = chars_max - utf16_length(opening + closing)
    if utf16_length(source) <= chars_max or room < chars_max // 2:
        return [source]
    code = Styled(fence.content, [Span("code_block", 0, len(fence.content))])
    return [opening + part.text + closing for part in split(code, room)]


def _language(fence: Token) -> str:
    return fence.info.strip().partition(" ")[0]


def _render(source: str, *, is_plain: bool) -> Styled:
    writer = _Writer(is_plain=is_plain)
    writer.write_blocks(iter(parser().parse(source)))
    if not writer.text.strip():  # It is only markup, such as "#".
        return Styled(source)
    return Styled(writer.text, sorted(writer.spans, key=lambda span: (span.start, -span.end)))


class _Writer:
    """Collects the text and the spans of a stream of tokens."""

    def __init__(self, *, is_plain: bool) -> None:
        self.text = ""
        self.spans: list[Span] = []
        self._is_plain = is_plain
        self._open_spans: list[Span] = []
        self._list_depth = 0
        self._is_block_started = True
        """Whether the next block's text belongs right here, as after a bullet."""

    def write_blocks(self, tokens: Iterator[Token]) -> None:
        for token in tokens:
            match token.type:
                case "paragraph_open":
                    self._start_block()
                case "heading_open":
                    self._start_block()
                    self._open("bold")
                case "blockquote_open":
                    self._start_block()
                    self._open("quote")
                    self._write_prefix("> " if self._is_plain else "")
                case "heading_close" | "blockquote_close":
                    self._close()
                case "bullet_list_open" | "ordered_list_open":
                    self._start_block()
                    self._write_prefix("")
                    self._list_depth += 1
                case "bullet_list_close" | "ordered_list_close":
                    self._list_depth -= 1
                case "list_item_close":
                    self._is_block_started = False  # The item may be empty.
                case "list_item_open":
                    self._start_item(token)
                case "fence" | "code_block":
                    self._write_code_block(token.content.rstrip("\n"), _language(token))
                case "table_open":
                    table = takewhile(lambda each: each.type != "table_close", tokens)
                    self._write_code_block(_table_text(table), "")
                case "hr":
                    self._start_block()
                    self.text += "---"
                case "inline":
                    self.write_inline(token)

    def write_inline(self, inline: Token) -> None:
        for token in inline.children or []:
            if token.type in ("softbreak", "hardbreak"):
                self.text += "\n"
            elif token.type == "code_inline":
                self._open("code")
                self.text += token.content
                self._close()
            elif token.type == "link_open":
                self._open("link", str(token.attrs["href"]))
            elif token.type == "link_close":
                self._close_link(is_autolink=token.markup == "autolink")
            elif token.tag == "s" and self._is_plain:  # Without its markers, the text would mean the opposite.
                self.text += token.markup
            elif token.nesting > 0:
                self._open(_INLINE_STYLES[token.tag])
            elif token.nesting < 0:
                self._close()
            else:
                self.text += token.content

    def _start_block(self) -> None:
        if not self._is_block_started:
            self.text += "\n" if self._list_depth else "\n\n"
        self._is_block_started = False

    def _write_prefix(self, prefix: str) -> None:
        self.text += prefix
        self._is_block_started = True

    def _start_item(self, item: Token) -> None:
        # "•" is not in the alphabet of SMS, and would more than double the number of paid segments.
        bullet = "-" if self._is_plain else "•"
        marker = item.info + item.markup if item.info else bullet
        self._start_block()
        self._write_prefix("  " * (self._list_depth - 1) + marker + " ")

    def _write_code_block(self, code: str, language: str) -> None:
        self._start_block()
        self._open("code_block", language)
        self.text += code
        self._close()

    def _open(self, style: Style, value: str = "") -> None:
        self._open_spans.append(Span(style, len(self.text), len(self.text), value))

    def _close(self) -> None:
        span = replace(self._open_spans.pop(), end=len(self.text))
        if span.end > span.start:
            self.spans.append(span)

    def _close_link(self, *, is_autolink: bool) -> None:
        link = self._open_spans[-1]
        label = self.text[link.start :]
        can_be_hidden = not self._is_plain and bool(label.strip()) and link.value.startswith(("http://", "https://"))
        if can_be_hidden:
            self._close()
            self.text += link_note(label, link.value)
            return
        self._open_spans.pop()
        if link.value and label != link.value and not is_autolink:
            self.text += f" ({link.value})"


def _table_text(tokens: Iterator[Token]) -> str:
    """Return a table's rows with aligned columns. The parser gives every row the same number of cells."""
    rows: list[list[str]] = []
    for token in tokens:
        if token.type == "tr_open":
            rows.append([])
        elif token.type == "inline":
            cell = _Writer(is_plain=True)
            cell.write_inline(token)
            rows[-1].append(cell.text.replace("\n", "  "))  # A row has only one line.
    widths = [min(max(map(len, column)), COLUMN_CHARS_MAX) for column in zip(*rows, strict=True)]
    lines = [" | ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
    return "\n".join(lines)
