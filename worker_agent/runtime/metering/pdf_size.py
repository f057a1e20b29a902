"""Count the pages and the text of a PDF, without parsing it. Pure.

Any user can choose the bytes, and this runs on a handler's event loop. So it follows no reference, looks at each byte a
fixed number of times, and inflates a bounded amount. Where that cannot show everything, the result says so.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

READ_BYTES_MAX = 4 << 20
"""Of objects and page contents, after inflating. A page of text has about 20 kB. Images and fonts are not read."""
STREAMS_MAX = 5_000
MATCHES_MAX = 20_000
"""Of each pattern. No model reads a document with that many pages."""

_STREAM_START = re.compile(rb"stream(?<!endstream)[ \t]*+(?:\r\n|\r|\n)")
_ESCAPED_LETTER = re.compile(rb"#([4-7][0-9a-fA-F])")
_PAGE = re.compile(rb"/Page(?![A-Za-z])")
_COUNT = re.compile(rb"/Count\s++\+?0*+(\d{1,9})")
_KIDS = re.compile(rb"/Kids\s*+\[([\dR\s]*+)")
_LAYOUT_BYTES = b"0123456789.- \r\n[]()<>"
"""What a page has besides these is mostly its text. Finding each string would take a hundred times as long."""
_NOT_TEXT = re.compile(rb"/Subtype\s*+/(?:Image|Type1C|CIDFontType0C|OpenType|XML)|/Length1|/XRef")
_OTHER_ENCODING = re.compile(rb"/Predictor|/(?!Flate)\w{1,12}Decode|/Filter\s*+(?:\d|\[\s*+/\w++\s*+/)")


@dataclass
class PdfSize:
    """What has been found in a PDF."""

    pages: int = 0
    text_bytes: int = 0
    read_bytes: int = 0
    is_complete: bool = True
    """False if there may be more, as in an encrypted or a very large file."""


class _Stream(NamedTuple):
    before: bytes
    """The objects since the previous stream. The last of them describes this one."""
    content: memoryview


def measure_pdf(pdf: bytes) -> PdfSize:
    """Return the size of a PDF. It raises nothing, whatever the bytes."""
    scan = _Scan()
    for number, stream in enumerate(_streams(pdf)):
        if number > STREAMS_MAX or scan.bytes_left <= 0:
            scan.size.is_complete = False
            break
        scan.add_stream(stream)
    return scan.finish()


def _streams(pdf: bytes) -> Iterator[_Stream]:
    """Yield each stream, and then an empty one that follows the last objects."""
    position = 0
    while True:
        start = _STREAM_START.search(pdf, position)
        end = pdf.find(b"endstream", start.end()) if start else -1
        if start is None or end < 0:
            yield _Stream(pdf[position:], memoryview(b""))
            return
        yield _Stream(pdf[position : start.start()], memoryview(pdf)[start.end() : end])
        position = end


class _Scan:
    def __init__(self) -> None:
        self.size = PdfSize()
        self.bytes_left = READ_BYTES_MAX
        self._escapes_left = MATCHES_MAX
        self._objects: list[bytes] = []

    def add_stream(self, stream: _Stream) -> None:
        objects = self._add_objects(self._take(stream.before))
        _, _, description = objects.rpartition(b"endobj")
        if b"/ObjStm" in objects:
            self._add_object_stream(stream.content, description)
        elif not _NOT_TEXT.search(description):
            content = self._inflate(stream.content) or self._take(stream.content)
            if b"BT" in content:  # This operator begins a text.
                self.size.text_bytes += len(content.translate(None, _LAYOUT_BYTES))

    def _add_object_stream(self, content: memoryview, description: bytes) -> None:
        """Read a stream that holds other objects, and so may hold pages."""
        objects = self._inflate(content) if b"/Filter" in description else self._take(content)
        # It begins with the number of its first object.
        if not objects.lstrip()[:1].isdigit() or _OTHER_ENCODING.search(description):
            self.size.is_complete = False
        self._add_objects(objects)

    def _add_objects(self, objects: bytes) -> bytes:
        """Keep objects and return them, with names such as /P#61ge spelled out."""
        if self._escapes_left:
            objects, count = _ESCAPED_LETTER.subn(_unescape, objects, count=self._escapes_left)
            self._escapes_left -= count
        self._objects.append(objects)
        return objects

    def _inflate(self, content: memoryview) -> bytes:
        """Return the inflated bytes, or none if the content is not compressed that way."""
        inflater = zlib.decompressobj()
        pieces = []
        # In small pieces, or a stream that fails at its end would cost its whole length and use up nothing.
        for start in range(0, len(content), 1_024):
            if self.bytes_left <= 0 or inflater.eof:
                break
            try:
                pieces.append(self._take(inflater.decompress(content[start : start + 1_024], self.bytes_left)))
            except zlib.error:
                if content[0] & 0x0F == zlib.DEFLATED:  # It got past the header, so it may have done some work.
                    self.bytes_left -= 256 << 10
                break
        return b"".join(pieces)

    def _take(self, content: bytes | memoryview) -> bytes:
        taken = bytes(content[: max(0, self.bytes_left)])
        self.bytes_left -= len(taken)
        return taken

    def finish(self) -> PdfSize:
        objects = b"\n".join(self._objects)
        counts = [int(each[1]) for each in islice(_COUNT.finditer(objects), MATCHES_MAX)]
        page_objects = list(islice(_PAGE.finditer(objects), MATCHES_MAX))
        kid_count = 0
        repeats_pages = False  # Each level of the tree could then multiply them.
        for listed in _KIDS.finditer(objects):
            kids = listed[1].split(maxsplit=3 * MATCHES_MAX)[::3]  # Each is like "7 0 R".
            repeats_pages |= len(set(kids)) < len(kids)
            kid_count += max(1, len(kids))
            if kid_count >= MATCHES_MAX:
                break
        # A page need not say that it is one. Bookmarks have a /Count too, and forms have /Kids, but pages need both.
        pages_in_tree = min(max(counts, default=0), kid_count)
        self.size.pages = max(len(page_objects), pages_in_tree)
        self.size.read_bytes = READ_BYTES_MAX - self.bytes_left

        is_cut_short = self.bytes_left <= 0 or not self._escapes_left or max(len(counts), kid_count) >= MATCHES_MAX
        if repeats_pages or is_cut_short or not self.size.pages:
            self.size.is_complete = False
        return self.size


def _unescape(escape: re.Match[bytes]) -> bytes:
    return bytes([int(escape[1], 16)])
