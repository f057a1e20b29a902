"""Flatten a rich message, which is a tree of blocks, to its text, links and files. Pure.

Nodes are read by their fields and not by their types, so the text of a type that Telegram adds later is kept too.
"""

from __future__ import annotations

from collections.abc import Iterator
from textwrap import indent
from typing import Any

_INLINE_FIELDS = ("text", "expression", "alternative_text", "button")
"""The fields in which a node can have what it shows on one line."""


def text_of(blocks: list[dict[str, Any]]) -> str:
    """Return the blocks' text, with a line for each paragraph, item or row."""
    return "\n".join(line for block in blocks for line in _lines(block) if line)


def nodes_of(value: object) -> Iterator[dict[str, Any]]:
    """Yield every object in a tree, in reading order. Links and files can be at any depth."""
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for child in value:
            yield from nodes_of(child)


def _lines(block: dict[str, Any]) -> Iterator[str]:
    yield _inline(block.get("summary"))
    body = _inline(block) or text_of(block.get("blocks", []))
    yield indent(body, "> ") if block.get("type", "").endswith("quote") else body
    yield from map(_item_text, block.get("items", []))
    for row in block.get("cells", []):
        yield " | ".join(map(_inline, row))
    yield " | ".join(map(_inline, block.get("buttons", [])))
    location = block.get("location")
    if location:
        yield f"(a map of latitude {location['latitude']}, longitude {location['longitude']})"
    caption = block.get("caption")
    yield _inline(caption)
    if isinstance(caption, dict):
        yield _inline(caption.get("credit"))
    yield _inline(block.get("credit"))


def _item_text(item: dict[str, Any]) -> str:
    marker = item.get("label") or "-"
    if item.get("has_checkbox"):
        marker += " [x]" if item.get("is_checked") else " [ ]"
    return f"{marker} {text_of(item.get('blocks', []))}".replace("\n", "\n  ")


def _inline(text: object) -> str:
    """Return the characters of a RichText, which is a string, a list or a formatted node."""
    if isinstance(text, str):
        return text
    if isinstance(text, list):
        return "".join(map(_inline, text))
    if isinstance(text, dict):
        return "".join(_inline(text.get(name)) for name in _INLINE_FIELDS)
    return ""
