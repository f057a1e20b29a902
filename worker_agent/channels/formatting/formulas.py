"""Rules for markdown-it-py that keep formulas as they were written.

The pages have the same rules in coordinator/apps/common/web/static/formulas.js.
"""

from __future__ import annotations

import re

from markdown_it.rules_block import StateBlock
from markdown_it.rules_inline import StateInline

_CLOSING_OF = {"$$": "$$", "\\[": "\\]"}
# No search passes the next opening of its kind, which keeps the time linear.
_VERBATIM = re.compile(
    r"""
      \\\( (?:(?!\\\()[^`])*? \\\)
    | \\\[ (?:(?!\\\[)[^`])*? \\\]
    | \$\$ (?=[^$]*[\\^_]) [^$`]+ \$\$                     # Without TeX between them, dollar signs are prices.
    | \$ (?=[^$]*[\\^_]) [^$`\s] [^$`\n]* (?<![\s\\]) \$ (?![0-9A-Za-z])
    """,
    re.VERBOSE,
)


def inline_formula(state: StateInline, is_silent: bool) -> bool:
    """Take a formula as text."""
    match = _VERBATIM.match(state.src, state.pos, state.posMax)
    if not match:
        return False
    if not is_silent:
        state.pending += match[0]
    state.pos = match.end()
    return True


def block_formula(state: StateBlock, first_line: int, end_line: int, is_silent: bool) -> bool:
    """Take a formula of several lines as code. A line with "-" or "=" would otherwise make a list or a heading."""
    last_line = _closing_line(state, first_line, end_line)
    if last_line is None:
        return False
    if not is_silent:
        state.line = last_line + 1
        token = state.push("code_block", "code", 0)
        token.content = state.getLines(first_line, state.line, state.blkIndent, True)
    return True


def _closing_line(state: StateBlock, first_line: int, end_line: int) -> int | None:
    first_text = _line_text(state, first_line)
    opening = first_text[:2]
    closing = _CLOSING_OF.get(opening)
    if closing is None or closing in first_text[2:]:
        return None
    for line in range(first_line + 1, end_line):
        text = _line_text(state, line)
        if text.endswith(closing):
            return line
        if not text or text.startswith(opening) or state.sCount[line] < state.blkIndent:
            break
    return None


def _line_text(state: StateBlock, line: int) -> str:
    start = state.bMarks[line] + state.tShift[line]
    return state.src[start : state.eMarks[line]].rstrip()
