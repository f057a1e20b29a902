"""Keep an SMS cheap and deliverable: replace the typography that the GSM alphabet lacks, and keep parts short."""

from __future__ import annotations

import re
from dataclasses import replace

from worker_agent.channels.formatting.styled import Styled
from worker_agent.channels.tariff import is_gsm

PART_CHARS = 306
"""Two segments of 153 characters. Twilio recommends at most 320, because carriers drop some longer messages."""
_CHARACTERS_BY_EQUIVALENT = {
    "'": "\u2018\u2019\u201a\u201b\u2032\u02bc",
    '"': "\u201c\u201d\u201e\u201f\u2033\u00ab\u00bb",
    "-": "\u2010\u2011\u2012\u2013\u2014\u2015\u2212\u2022",
    " ": "\u00a0\u2002\u2003\u2007\u2008\u2009\u200a\u202f",
    "...": "\u2026",
    "->": "\u2192",
}
_EQUIVALENTS = {ord(each): plain for plain, characters in _CHARACTERS_BY_EQUIVALENT.items() for each in characters}
_CLOSED_DASH = re.compile(r"(?<=\S)\u2014(?=\S)")
"""An em dash without spaces. A bare hyphen in its place would join two words, or make a number negative."""
_WORD = re.compile(r"\S+")
_ADDRESS = re.compile(r"://|\w[.@][^\W\d]{2}")
"""Occurs in a URL, a host name, a mail address or a file name."""


def simplify(plain: Styled) -> Styled:
    """Replace typography outside code and addresses. `plain` has only the spans of code blocks."""
    text = ""
    blocks = []
    position = 0
    for block in plain.spans:
        text += _simplify_prose(plain.text[position : block.start])
        code = plain.text[block.start : block.end]
        blocks.append(replace(block, start=len(text), end=len(text) + len(code)))
        text += code
        position = block.end
    return Styled(text + _simplify_prose(plain.text[position:]), blocks)


def _simplify_prose(text: str) -> str:
    return "\n".join(map(_simplify_line, text.split("\n")))


def _simplify_line(line: str) -> str:
    """Return a line in the GSM alphabet, or else as it is, because a partial replacement would save nothing."""
    if any(_ADDRESS.search(word) and not is_gsm(word) for word in _WORD.findall(line)):
        return line
    simple = _CLOSED_DASH.sub(" - ", line).translate(_EQUIVALENTS)
    return simple if is_gsm(simple) else line
