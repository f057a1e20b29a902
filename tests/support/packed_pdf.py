"""PDFs whose pages are in a compressed object stream, as modern writers make them."""

import zlib
from collections.abc import Callable


def stream(content: bytes, description: bytes = b"") -> bytes:
    """Return an object with a stream that claims to be compressed."""
    return b"1 0 obj <<%s /Filter /FlateDecode>>\nstream\n%s\nendstream endobj\n" % (description, content)


def packed_pdf(pages: int, *, page: bytes = b"<</Type/Page>>", pack: Callable[[bytes], bytes] = zlib.compress) -> bytes:
    """Return the parts of a PDF that tell its size."""
    kids = b" ".join(b"%d 0 R" % (3 + number) for number in range(pages))
    objects = b"2 0 <</Type/Pages /Count %d /Kids [%s]>>" % (pages, kids) + page * pages
    return b"%PDF-1.7\n" + stream(pack(objects), b"/Type/ObjStm")
