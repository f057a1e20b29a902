"""A rule for markdown-it-py that keeps all the text of a table's row.

The parser divides a row at every unescaped pipe, even in code, and drops the cells that the header has no column for.
So a row that does not fit its header is divided again here.
The pages have the same rule in coordinator/apps/common/web/static/rows.js.
"""

from __future__ import annotations

import re
from itertools import pairwise

from markdown_it.rules_core import StateCore
from markdown_it.token import Token

from worker_agent.channels.formatting.backslashes import CODE_SPAN

# In both patterns, a match that is a single pipe ends a cell. Any other match is skipped.
_STANDARD_PIPES = re.compile(r"\\\||\|")
_PIPES_OUTSIDE_SPANS = re.compile(
    rf"""
      {CODE_SPAN.pattern}
    | \\\( (?:(?!\\\().)*? \\\)                 # \(a|b\)
    | \$ [^\s$] [^$]* (?<!\s) \$ (?![0-9])      # $|x|$, but not two prices.
    | \b [A-Za-z] : \\ [^\s|]*                  # The backslash that ends a path is no escape.
    | {_STANDARD_PIPES.pattern}
    """,
    re.VERBOSE,
)
_LINE_PREFIX = re.compile(r"^[\s>]+")
"""The indentation and the quotation marks of the blocks around a table."""


def refit_rows(state: StateCore) -> None:
    """Refill the cells of each row that has more or fewer than its header."""
    lines = state.src.split("\n")
    cells: list[Token] = []
    row = ""
    for token, following in pairwise(state.tokens):
        if token.type == "tr_open" and token.map:
            cells = []
            row = _LINE_PREFIX.sub("", lines[token.map[0]]).rstrip()
        elif token.type == "td_open":
            cells.append(following)
        elif token.type == "tr_close" and cells:
            _refit(row, cells)


def _refit(row: str, cells: list[Token]) -> None:
    if len(_split(row, _STANDARD_PIPES)) == len(cells):
        return
    texts = _split(row, _PIPES_OUTSIDE_SPANS)
    while texts and not texts[-1].strip():
        texts.pop()
    # The last column takes whatever is left over.
    last = len(cells) - 1
    texts[last:] = ["|".join(texts[last:])]
    texts += [""] * (len(cells) - len(texts))
    for cell, text in zip(cells, texts, strict=True):
        cell.content = text.replace("\\|", "|").strip()


def _split(row: str, pipes: re.Pattern[str]) -> list[str]:
    texts = []
    start = 0
    for match in pipes.finditer(row):
        if match[0] != "|":
            continue
        if match.start() > 0:
            texts.append(row[start : match.start()])
        start = match.end()
    if start < len(row):
        texts.append(row[start:])
    return texts
