"""Print the text of the PDF on standard input: `python pdf_program.py CHARS_MAX`. See process.py.

It prints page by page, so that what it has found is of use even if it is killed.
"""

from __future__ import annotations

import io
import sys

from pypdf import PdfReader


def main(chars_max: int) -> int:
    """Return the exit status, which is 0 only if the whole text was printed."""
    reader = PdfReader(io.BytesIO(sys.stdin.buffer.read()))
    chars_left = chars_max
    for number, page in enumerate(reader.pages, start=1):
        text = page.extract_text().strip()
        if not text:
            continue
        section = f"[Page {number}]\n{text}\n"
        sys.stdout.buffer.write(section[:chars_left].encode(errors="replace"))
        sys.stdout.buffer.flush()
        chars_left -= len(section)
        if chars_left < 0:
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
