"""Parse a model's Markdown with markdown-it-py, so that no word is lost and nothing is fetched.

Models also write "List<int>", "2*3*4" and "__init__.py" outside of code. Strict CommonMark would drop parts of each.
"""

from __future__ import annotations

import re
from functools import cache

from markdown_it import MarkdownIt
from markdown_it.rules_core import StateCore
from markdown_it.token import Token

from worker_agent.runtime.browser.sites import site_of

_WORD_END = re.compile(r"[A-Za-z0-9/=)]\Z")
"""What precedes a * or _ in a formula, a path or a URL. Only ASCII, because Chinese has no spaces around emphasis."""


@cache
def parser() -> MarkdownIt:
    """Return a parser with tables and strikethrough. HTML and the definitions of links stay text."""
    markdown = MarkdownIt("js-default", {"breaks": True})
    # A mail program would fetch an image, as for a link's preview. Without its rule, it is parsed as "!" and a link.
    markdown.disable(["image", "reference"])
    markdown.core.ruler.push("literal_markers", _keep_literal_markers)
    return markdown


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
        for token in block.children or []:
            if token.type in ("em_open", "strong_open"):
                is_literal = token.markup == "__" or bool(_WORD_END.search(text_before[-1:]))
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
