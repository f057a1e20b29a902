"""Convert the HTML of a mail to text for a model, with markdownify. It can take quadratic time; see process.py."""

from __future__ import annotations

import re

from bs4 import BeautifulSoup, Tag
from markdownify import MarkdownConverter

_HIDDEN = re.compile(r"display\s*:\s*none", re.IGNORECASE)
_BLOCKS = ("table", "tr", "caption", "center", "header", "footer", "main", "nav", "aside", "address", "form")
_UNMARKED = ("b", "strong", "i", "em", "code", "kbd", "samp", "video")
"""A first line must still be a command or a code if it is bold."""
_CELL_EDGE = "\x00"
_OUTLOOK_BORDER = re.compile(r"border-top:\s*solid #(?:E1E1E1|B5C4DF) 1\.0pt", re.IGNORECASE)
_OUTLOOK_RULE = "_" * 32
"""What Outlook's plain text has above the headers of an earlier mail."""


def html_to_text(markup: str) -> str:
    """Return a text with links as in Markdown, ">" before a quotation, and "|" between the cells of a row."""
    soup = BeautifulSoup(markup, "html.parser")
    for element in soup.find_all(True):
        _simplify(element)
    converter = MarkdownConverter(
        strip=list(_UNMARKED),
        heading_style="atx",
        escape_asterisks=False,
        escape_underscores=False,
        # Together, these join the lines of the source, and break none.
        wrap=True,
        wrap_width=None,
    )
    text = converter.convert_soup(soup).replace("\xa0", " ")
    lines = [_join_cells(line) for line in text.split("\n")]
    return re.sub(r"\n{3,}", "\n\n", "\n".join(lines)).strip()


def _simplify(element: Tag) -> None:
    """Most tables in a mail are its layout. As a table of Markdown, the whole mail would be one line."""
    is_hidden = element.name in ("div", "span") and _HIDDEN.search(str(element.get("style", "")))
    if is_hidden or element.name == "title":
        element.clear()
    elif element.name == "img":  # Its address is of no use, and may be the whole image.
        element.name = "span"
        element.insert(0, f" {element.get('alt', '')} ")
    elif element.name in ("td", "th"):
        element.name = "span"
        element.insert(0, _CELL_EDGE)
    elif element.name in _BLOCKS:
        element.name = "div"
    elif _starts_earlier_mail(element):
        rule = Tag(name="div")
        rule.string = _OUTLOOK_RULE
        element.insert(0, rule)


def _starts_earlier_mail(element: Tag) -> bool:
    """Return whether Outlook has put an earlier mail's headers here: by an id on the web, or a border on Windows."""
    has_id = str(element.get("id", "")).endswith("divRplyFwdMsg")
    has_border = bool(_OUTLOOK_BORDER.search(str(element.get("style", ""))))
    return element.name == "div" and (has_id or has_border)


def _join_cells(line: str) -> str:
    before, *cells = line.split(_CELL_EDGE)
    # An empty cell keeps its place, or a credit could be read as a debit.
    row = " | ".join(cell.strip() for cell in cells).rstrip(" |")
    return (before + row).rstrip()
