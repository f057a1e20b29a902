"""What the programs for Word and Excel share. Both formats are ZIP archives of XML parts.

anydoc converts them to Markdown. It ignores a few things that change a text's meaning, such as superscripts. So each
program first rewrites those as plain text, in a copy of the archive.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Iterator, Mapping
from itertools import groupby
from operator import itemgetter
from typing import IO, Literal
from xml.etree import ElementTree
from xml.etree.ElementTree import Element
from zipfile import ZipFile

import anydoc

_TEXT_PARTS = (".xml", ".rels", ".vml")
_SCRIPT_MARKS = {"superscript": "^", "subscript": "_"}
_PARAGRAPHS = ("p", "si", "is")
"""Word's paragraph, and Excel's shared and inline string."""


def to_markdown(archive: ZipFile, rewritten: Mapping[str, Element], kind: Literal["docx", "xlsx"]) -> str:
    """Convert an archive in which some parts are replaced. Its pictures are never unpacked."""
    copy = io.BytesIO()
    with ZipFile(copy, "w") as target:
        for name in archive.namelist():
            if name in rewritten:
                target.writestr(name, ElementTree.tostring(rewritten[name], encoding="unicode"))
            elif name.lower().endswith(_TEXT_PARTS):
                target.writestr(name, archive.read(name))
    return anydoc.to_markdown_bytes(copy.getvalue(), kind, ocr="reject")  # "hosted" would upload the file.


def elements_of(part: IO[bytes]) -> Iterator[Element]:
    """Parse a part, and yield each element at its start tag. The first is the root."""
    for _, item in ElementTree.iterparse(part, events=("start-ns", "start")):
        if isinstance(item, Element):
            yield item
            continue
        # Keep the prefixes, because a text box names the one that it requires.
        prefix, uri = item
        with contextlib.suppress(ValueError):  # ElementTree reserves some.
            ElementTree.register_namespace(prefix or "main", uri)


def read_part(archive: ZipFile, name: str) -> Element:
    """Return the root of a part, or an empty element if the archive lacks it."""
    if name not in archive.namelist():
        return Element("missing")
    root, *_ = elements_of(archive.open(name))
    return root


def name_of(element: Element) -> str:
    """Return a tag without its namespace, which differs between the strict and the usual form of a format."""
    return element.tag.rpartition("}")[2]


def qualified(name: str, *, like: Element) -> str:
    """Return a name in the namespace of an element."""
    return like.tag.removesuffix(name_of(like)) + name


def attribute(element: Element, name: str) -> str:
    """Return an attribute, or "". Word's have a namespace, and Excel's have none."""
    return element.get(qualified(name, like=element)) or element.get(name, "")


def setting(element: Element, *path: str) -> str:
    """Return the "val" attribute of a descendant, or ""."""
    found = descendant(element, *path)
    return "" if found is None else attribute(found, "val")


def descendant(element: Element, *path: str) -> Element | None:
    """Follow a path of names in the element's own namespace."""
    for name in path:
        child = element.find(qualified(name, like=element))
        if child is None:
            return None
        element = child
    return element


def mark_scripts(root: Element, styles: Mapping[str, Element]) -> None:
    """Write superscripts and subscripts as TeX does: 10^6, 10^{-12} and CO_2. `styles` has Word's styles by id."""
    # One number may be divided among several runs.
    for mark, group in groupby(_texts_with_marks(root, styles), key=itemgetter(0)):
        if not mark:
            continue
        texts = [text for _, text in group]
        joined = "".join(each.text or "" for each in texts)
        script = joined.strip()
        if not script:
            continue
        marked = mark + script if len(script) == 1 else f"{mark}{{{script}}}"
        for each in texts:
            each.text = ""
        texts[0].text = joined.replace(script, marked)


def _texts_with_marks(root: Element, styles: Mapping[str, Element]) -> Iterator[tuple[str, Element]]:
    """Yield the text elements in order, each with its mark or "". A paragraph is yielded too, to end a group."""
    text_tag = qualified("t", like=root)
    for element in root.iter():
        name = name_of(element)
        if name in _PARAGRAPHS:
            yield "", element
        elif name == "r":
            alignment = setting(element, "rPr", "vertAlign")
            style = styles.get(setting(element, "rPr", "rStyle"))
            if not alignment and style is not None:
                alignment = setting(style, "rPr", "vertAlign")
            for text in element.findall(text_tag):
                yield _SCRIPT_MARKS.get(alignment, ""), text
