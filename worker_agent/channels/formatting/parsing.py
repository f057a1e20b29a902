"""Parse a model's Markdown with markdown-it-py, so that no word is lost and nothing is fetched.

Models also write "List<int>", "2*3*4" and "__init__.py" outside of code. Strict CommonMark would drop parts of each.
The pages follow the same rules, and tests/support/markdown_cases.py holds both to them.
"""

from __future__ import annotations

import re
import string
from functools import cache
from itertools import pairwise
from urllib.parse import quote

from markdown_it import MarkdownIt
from markdown_it.rules_core import StateCore
from markdown_it.token import Token

from worker_agent.channels.formatting.backslashes import literal_markup
from worker_agent.channels.formatting.formulas import block_formula, inline_formula
from worker_agent.channels.formatting.rows import refit_rows
from worker_agent.runtime.browser.sites import site_of

MARKDOWN_CHARS_MAX = 100_000
MARKS_MAX = 10_000
"""The most markup characters (matches of `_MARK`) in a text that is parsed. They determine the parser's time."""
BRACKETS_MAX = 1_000
"""The most "[" characters in a text that is parsed. After each, the parser searches for the end of a link."""
LABEL_DEPTH_MAX = 4
"""The maximum nesting of brackets in a link's label. The text after them is parsed once for each level."""
HOST_LETTERS_MAX = 32
"""The most non-ASCII characters in a link's host that are converted to Punycode, which takes quadratic time."""

_MARK = re.compile(r"[\r\n*_~`|<>&\\\]!#$%:=@^{}+-]|[0-9][.)]")
_TABLE_RULE = re.compile(r"[-|:> \t]+")
_LINE_BREAK = re.compile(r"<br ?/?>", re.IGNORECASE)
_WORD_END = re.compile(r"[A-Za-z0-9\u00c0-\u052f/\\=)\]%°²³€]\Z")
"""What precedes a * or _ in a formula, a path or a URL. The letters are Latin, Greek and Cyrillic only, because
Chinese has no spaces around emphasis."""
_EXTENSION_START = re.compile(r"\.(?!\.)")


@cache
def parser() -> MarkdownIt:
    """Return a parser with tables and strikethrough. HTML and the definitions of links stay text."""
    markdown = MarkdownIt("js-default", {"breaks": True})
    markdown.disable("reference")
    markdown.block.ruler.after("fence", "formula", block_formula, {"alt": ["paragraph"]})
    markdown.core.ruler.after("block", "refit_rows", refit_rows)
    markdown.core.ruler.at("inline", _parse_inline)
    markdown.core.ruler.push("literal_markers", _keep_literal_markers)
    markdown.core.ruler.push("cell_breaks", _break_cells)
    return markdown


class _InlineParser(MarkdownIt):
    def normalizeLink(self, url: str) -> str:
        """Percent-encode a long international host name. A browser reads that like its Punycode."""
        up_to_path = "".join(url.split("/", 3)[:3])
        if sum(not each.isascii() for each in up_to_path) > HOST_LETTERS_MAX:
            url = quote(url, safe=string.punctuation)
        return super().normalizeLink(url)


@cache
def _inline_parser() -> MarkdownIt:
    """Return a parser for the text of a block. In the main one, this limit would drop the items of nested lists."""
    markdown = _InlineParser("js-default", {"maxNesting": LABEL_DEPTH_MAX})
    markdown.inline.ruler.before("escape", "formula", inline_formula)
    markdown.inline.ruler.after("formula", "literal_markup", literal_markup)
    # A mail program would fetch an image, as for a link's preview. Without its rule, it is parsed as "!" and a link.
    return markdown.disable("image")


def _parse_inline(state: StateCore) -> None:
    markdown = _inline_parser()
    for block in state.tokens:
        if block.type == "inline":
            block.children = markdown.inline.parse(block.content, markdown, state.env, [])


def is_cheap_to_parse(source: str) -> bool:
    """Return False for a text that would hold up the event loop. A user can have a model write any text."""
    return (
        len(source) <= MARKDOWN_CHARS_MAX
        and source.count("[") <= BRACKETS_MAX
        and len(_MARK.findall(source)) <= MARKS_MAX
        and _count_cells(source) <= min(len(source), MARKS_MAX)
    )


def _count_cells(source: str) -> int:
    """Estimate the cells of all tables. The parser fills up a short row, so a text can have more than characters."""
    cells = 0
    columns = 0
    for line in re.split(r"\r\n?|\n", source):
        if not line:
            columns = 0
        elif _TABLE_RULE.fullmatch(line):
            columns = max(columns, line.count("|"))
        cells += columns
    return cells


def to_html(source: str) -> str:
    """Return the body of an HTML mail."""
    markdown = parser()
    blocks = markdown.parse(source)
    for block in blocks:
        if block.children:
            block.children = _with_link_notes(block.children)
    html: str = markdown.renderer.render(blocks, markdown.options, {})
    return html


def link_note(label: str, url: str) -> str:
    """Return the text that follows a link to show where it leads, or "" if its label does.

    A misled model can label a stranger's URL with an address that the user trusts.
    """
    site = site_of(url)
    if not url or url in (label, f"mailto:{label}") or (site and label == site):
        return ""
    return f" ({site or url})"


def _with_link_notes(tokens: list[Token]) -> list[Token]:
    noted = []
    url = ""
    label = ""
    for token in tokens:
        noted.append(token)
        if token.type == "link_open":
            url = str(token.attrs["href"])
            label = ""
        elif token.type == "link_close":
            noted.append(Token("text", "", 0, content=link_note(label, url)))
        else:
            label += token.content
    return noted


def _keep_literal_markers(state: StateCore) -> None:
    """Turn the markers of emphasis back into text where they are part of a word."""
    for block in state.tokens:
        openings: list[tuple[Token, bool]] = []
        text_before = ""
        tokens = block.children or []
        for index, token in enumerate(tokens):
            if token.type in ("em_open", "strong_open"):
                is_beside_dot = text_before.endswith(".") or bool(_EXTENSION_START.match(tokens[index + 1].content))
                is_wildcard = token.markup == "*" and is_beside_dot  # As in ".*" and "*.py".
                is_literal = is_wildcard or token.markup == "__" or bool(_WORD_END.search(text_before[-1:]))
                openings.append((token, is_literal))
            elif token.type in ("em_close", "strong_close"):
                opening, is_literal = openings.pop()
                if is_literal:
                    _make_text(opening)
                    _make_text(token)
            else:
                text_before = token.content if token.type == "text" else ""


def _make_text(marker: Token) -> None:
    marker.type = "text"
    marker.content = marker.markup
    marker.nesting = 0


def _break_cells(state: StateCore) -> None:
    """Make <br> a line break in a table, where Markdown has no other way to write one."""
    for opening, cell in pairwise(state.tokens):
        if opening.type in ("th_open", "td_open"):
            cell.children = [each for token in cell.children or [] for each in _split_at_breaks(token)]


def _split_at_breaks(token: Token) -> list[Token]:
    if token.type != "text":
        return [token]
    tokens = []
    for line in _LINE_BREAK.split(token.content):
        tokens += [Token("hardbreak", "br", 0), Token("text", "", 0, content=line)]
    return tokens[1:]
