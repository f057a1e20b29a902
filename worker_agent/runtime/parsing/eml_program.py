"""Print the saved mail on standard input as text: `python eml_program.py CHARS_MAX`. See process.py."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from worker_agent.runtime.parsing.charsets import decode_unicode
from worker_agent.runtime.parsing.mail_program import RECURSION_MAX, decode_header, read_fields, read_headers
from worker_agent.runtime.parsing.printing import print_text

_SHOWN_HEADERS = ("From", "To", "Cc", "Date", "Subject")


def eml_sections(content: bytes) -> Iterator[str]:
    """Yield the headers, the names of the attachments, and the text. Raises as `read_fields` does."""
    # An editor or a shell may have saved it with a byte order mark, or as UTF-16.
    text = decode_unicode(content)
    raw = (content if text is None else text.encode()).lstrip()

    headers = read_headers(raw)
    label = headers.get_content_charset("")
    for name in _SHOWN_HEADERS:
        if name in headers:
            yield f"{name}: {decode_header(headers[name], label)}\n"
    for fields in read_fields(raw, prefers_html=False):
        for _, media_type, filename in fields.get("attachments", ()):
            yield f"Attachment, whose content is left out: {filename or 'without a name'} ({media_type})\n"
        if "text" in fields:
            yield f"\n{fields['text']}"


def main(chars_max: int) -> int:
    """Return the exit status. The headers are printed even if the body kills the process."""
    sys.setrecursionlimit(RECURSION_MAX)
    chars_left = chars_max
    for section in eml_sections(sys.stdin.buffer.read()):
        status = print_text(section, chars_left)
        if status:
            return status
        chars_left -= len(section)
    return 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
