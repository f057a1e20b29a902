"""Print the text of the .docx file on standard input: `python word_program.py CHARS_MAX`. See process.py.

Such a file is a ZIP archive of XML. The text is printed as it reads with all tracked changes accepted.
"""

from __future__ import annotations

import io
import sys
from xml.etree import ElementTree
from zipfile import ZipFile

_PARTS = ("word/document.xml", "word/footnotes.xml", "word/endnotes.xml")
_CHARACTERS = {"tab": "\t", "br": "\n", "cr": "\n", "noBreakHyphen": "-"}
_SKIPPED = ("pPr", "del", "moveFrom", "Fallback")
"""A paragraph's properties, removed text, and the copy of a text box for older programs."""


def text_of(element: ElementTree.Element) -> str:
    """Return an element's text, with a line for each paragraph and for each row of a table."""
    name = element.tag.rpartition("}")[2]
    if name in _SKIPPED:
        return ""
    if name == "t":
        return element.text or ""
    if name in _CHARACTERS:
        return _CHARACTERS[name]
    text = "".join(text_of(child) for child in element)
    if name == "tc":  # A cell.
        return " ".join(text.split()) + " | "
    return f"{text}\n" if name in ("p", "tr") else text


def main(chars_max: int) -> int:
    """Return the exit status, which is 0 only if the whole text was printed."""
    with ZipFile(io.BytesIO(sys.stdin.buffer.read())) as archive:
        parts = [archive.read(name) for name in _PARTS if name in archive.namelist()]
    text = "".join(text_of(ElementTree.fromstring(part)) for part in parts)
    sys.stdout.buffer.write(text[:chars_max].encode(errors="replace"))
    return 0 if len(text) <= chars_max else 1


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
