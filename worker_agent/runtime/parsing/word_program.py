"""Print the .docx file on standard input as Markdown: `python word_program.py CHARS_MAX`. See office.py.

The text is printed as it reads with all tracked changes accepted.
"""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Mapping
from xml.etree.ElementTree import Element, SubElement
from zipfile import ZipFile

from worker_agent.runtime.parsing.office import (
    attribute,
    descendant,
    mark_scripts,
    name_of,
    qualified,
    read_part,
    setting,
    to_markdown,
)
from worker_agent.runtime.parsing.printing import print_text

_TEXT_PART = re.compile(r"word/(document\d*|footnotes|endnotes)\.xml")
_REMOVALS = ("del", "moveFrom")


def word_text(content: bytes, chars_max: int) -> str:
    """Convert a file, to beyond `chars_max`. Raises an exception of any type if it is damaged or encrypted."""
    archive = ZipFile(io.BytesIO(content))
    styles = _by_id(read_part(archive, "word/styles.xml"), "style", "styleId")
    lists = _by_id(read_part(archive, "word/numbering.xml"), "num", "numId")
    parts = {name: read_part(archive, name) for name in archive.namelist() if _TEXT_PART.fullmatch(name)}
    for root in parts.values():
        _drop_excess(root, chars_max)
        _accept_removals(root)
        _spell_out_characters(root)
        _join_lists(root, lists, styles)
        mark_scripts(root, styles)
    return to_markdown(archive, parts, "docx")


def _by_id(root: Element, name: str, id_name: str) -> dict[str, Element]:
    return {attribute(each, id_name): each for each in root.findall(qualified(name, like=root))}


def _drop_excess(root: Element, chars_max: int) -> None:
    """Drop what cannot be printed, so that a book is not lost to the limit on CPU time."""
    body = descendant(root, "body")
    if body is None:
        return
    chars_left = 2 * chars_max  # Moved text and text boxes are in the file twice.
    for index, block in enumerate(body):
        if chars_left < 0:
            del body[index:]
            return
        chars_left -= sum(len(each.text or "") for each in block.iter(qualified("t", like=root)))


def _accept_removals(root: Element) -> None:
    """Drop removed rows and ends of paragraphs. anydoc drops only their text, so an item would keep its number."""
    for parent in root.iter():
        if name_of(parent) == "tbl":
            parent[:] = [row for row in parent if descendant(row, "trPr", "del") is None]
        elif name_of(parent) in ("body", "tc", "sdtContent", "txbxContent", "footnote", "endnote"):
            parent[:] = _join_paragraphs(list(parent))


def _join_paragraphs(blocks: list[Element]) -> list[Element]:
    """Move what is left of each paragraph whose end was removed into the next one."""
    kept = []
    joined: Element | None = None
    for block in blocks:
        if name_of(block) != "p":
            kept.append(block)
            if name_of(block) == "tbl":
                joined = None
            continue
        has_no_end = any(descendant(block, "pPr", "rPr", name) is not None for name in _REMOVALS)
        if joined is None:
            joined = Element(block.tag)
            kept.append(joined)
        # The end of a paragraph holds its properties.
        joined.extend([each for each in block if not (has_no_end and name_of(each) == "pPr")])
        if not has_no_end:
            joined = None
    return kept


def _spell_out_characters(root: Element) -> None:
    """Turn the characters that are elements into text. Without them, "10-20" reads as 1020, and "5 µg" as 5 g."""
    for element in root.iter():
        if name_of(element) == "noBreakHyphen":
            element.text = "-"
        elif name_of(element) == "sym":
            element.text = f"(character {attribute(element, 'char')} of the font {attribute(element, 'font')})"
        else:
            continue
        element.tag = qualified("t", like=element)


def _join_lists(root: Element, lists: Mapping[str, Element], styles: Mapping[str, Element]) -> None:
    """Give one id to the items that Word counts together, because anydoc counts each id by itself.

    Word counts all lists that share a definition together, until one restarts. After "Restart at 1", only the first
    item may have the new id.
    """
    current_ids: dict[str, str] = {}
    for paragraph in root.iter(qualified("p", like=root)):
        list_id = setting(paragraph, "pPr", "numPr", "numId")
        style = styles.get(setting(paragraph, "pPr", "pStyle"))
        if not list_id and style is not None:
            list_id = setting(style, "pPr", "numPr", "numId")
        if list_id not in lists:
            continue

        definition = setting(lists[list_id], "abstractNumId")
        if descendant(lists[list_id], "lvlOverride") is None:
            _set_list_id(paragraph, current_ids.setdefault(definition, list_id))
        elif _restarts_top_level(lists[list_id]) and setting(paragraph, "pPr", "numPr", "ilvl") in ("", "0"):
            current_ids[definition] = list_id


def _restarts_top_level(numbering: Element) -> bool:
    overrides = numbering.findall(qualified("lvlOverride", like=numbering))
    return any(attribute(each, "ilvl") == "0" and setting(each, "startOverride") for each in overrides)


def _set_list_id(paragraph: Element, list_id: str) -> None:
    element = paragraph
    for name in ("pPr", "numPr", "numId"):
        child = descendant(element, name)
        element = SubElement(element, qualified(name, like=element)) if child is None else child
    element.set(qualified("val", like=element), list_id)


def main(chars_max: int) -> int:
    """Return the exit status, which is 0 only if the whole text was printed."""
    return print_text(word_text(sys.stdin.buffer.read(), chars_max), chars_max)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
