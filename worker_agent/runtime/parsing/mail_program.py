"""Print the fields of the mail on standard input: `python mail_program.py plain|html`. See process.py.

Each line is a JSON object with some fields of `Mail`, so that the headers are of use even if the body kills it.
"""

from __future__ import annotations

import base64
import json
import re
import sys
from collections.abc import Iterator
from email import policy, utils
from email.message import Message
from email.parser import BytesParser
from typing import Any, cast

from worker_agent.runtime.parsing.charsets import codec_of, decode_declared, decode_unicode

TEXT_CHARS_MAX = 1_000_000
ATTACHMENTS_MAX = 1_000
DEPTH_MAX = 50
HEADER_CHARS_MAX = 4_000
RECURSION_MAX = 10_000
"""The HTML of a long conversation nests each mail in the next."""
_MESSAGE_ID = re.compile(r"<[!-;=?-~]{1,900}>")
_ATTACHED_MAIL_HEADING = "---------- Forwarded message ----------"
_ENCODED_WORD_CHARSET = re.compile(r"(?<==\?)[^?\s*]++(?=(?:\*[\w-]++)?\?[bBqQ]\?)")


class _BoundedHeaders(policy.Compat32):
    """Cuts long headers, which take quadratic time to parse. The default policy also raises on malformed ones."""

    def header_fetch_parse(self, name: str, value: str) -> str:
        raw = value[:HEADER_CHARS_MAX].encode(errors="surrogateescape")
        return " ".join(raw.decode(errors="surrogateescape").split())  # `decode_header` needs the bytes.


class _Part(Message):
    """Refuses deep nesting, because the parser compares each line with the boundaries of all the parts around it."""

    depth = 0

    def attach(self, payload: Any) -> None:
        if self.depth == DEPTH_MAX:
            raise ValueError(f"the mail's parts are nested more than {DEPTH_MAX} deep")
        payload.depth = self.depth + 1
        super().attach(payload)


def read_headers(raw: bytes) -> Message:
    """Parse only a mail's headers."""
    head, _, _ = raw.partition(b"\r\n\r\n")
    return BytesParser(_Part, policy=_BoundedHeaders()).parsebytes(head, headersonly=True)


def read_fields(raw: bytes, *, prefers_html: bool) -> Iterator[dict[str, Any]]:
    """Yield a mail's fields. Raises an exception of any type if they are not all of the mail."""
    headers = read_headers(raw)
    earlier_ids = headers["References"] or headers["In-Reply-To"]
    yield {
        "is_automatic": _is_automatic(headers),
        "sender": utils.parseaddr(headers.get("From", ""))[1],
        "reply_to": utils.parseaddr(headers.get("Reply-To", ""))[1],
        "date": headers.get("Date", ""),
        "references": _MESSAGE_ID.findall(f"{earlier_ids} {headers['Message-ID']}"),
    }
    yield {"subject": decode_header(headers.get("Subject", ""), headers.get_content_charset(""))}

    message = BytesParser(_Part, policy=_BoundedHeaders()).parsebytes(raw)
    files = [part for part in message.walk() if not part.is_multipart() and not _is_text(part)]
    yield {"attachments": [_file_fields(part) for part in files[:ATTACHMENTS_MAX]]}
    text = _text_of(message, prefers_html=prefers_html).strip()
    yield {"text": text[:TEXT_CHARS_MAX]}
    if len(text) > TEXT_CHARS_MAX or len(files) > ATTACHMENTS_MAX:
        raise ValueError("the mail has too much text or too many attachments")


def _text_of(part: Message, *, prefers_html: bool) -> str:
    media_type = part.get_content_type()
    if _is_text(part):
        text = _decode_text(_content_of(part), part.get_content_charset(""))
        if media_type == "text/plain":
            return text
        from worker_agent.runtime.parsing.html_text import html_to_text  # It takes as long as all the rest.

        return html_to_text(text)
    if not part.is_multipart():
        return ""

    children = cast(list[Message], part.get_payload())
    if media_type == "multipart/alternative":  # The plainest version comes first.
        for child in reversed(children) if prefers_html else children:
            text = _text_of(child, prefers_html=prefers_html)
            if text.strip():
                return text
        return ""
    texts = [_text_of(child, prefers_html=prefers_html) for child in children]
    if media_type == "message/rfc822":  # Its text must not pass for the sender's own.
        texts.insert(0, _ATTACHED_MAIL_HEADING)
    return "\n".join(filter(None, texts))


def _is_text(part: Message) -> bool:
    return part.get_content_type() in ("text/plain", "text/html") and not part.get_filename()


def _content_of(part: Message) -> bytes:
    return cast(bytes, part.get_payload(decode=True))


def _file_fields(part: Message) -> tuple[str, str, str]:
    """Return the fields of a `MailFile`."""
    content = base64.b64encode(_content_of(part)).decode()
    return content, part.get_content_type(), _filename_of(part)


def _filename_of(part: Message) -> str:
    """`Message.get_filename` would take the label of RFC 2231 for the name of a Python codec."""
    name = part.get_param("filename", header="Content-Disposition") or part.get_param("name") or ""
    if isinstance(name, tuple):
        label, _language, escaped = name
        name = _decode_text(escaped.encode("latin-1", errors="replace"), label or "")
    return decode_header(name, part.get_content_charset(""))


def _is_automatic(message: Message) -> bool:
    return (
        not message.get("Auto-Submitted", "no").lower().startswith("no")
        or message.get("Precedence", "").lower() in ("bulk", "junk", "list", "auto_reply")
        or any(name in message for name in ("List-Id", "X-Autoreply", "X-Autorespond"))
        or message["Return-Path"] == "<>"
        or message.get_content_type() == "multipart/report"
    )


def decode_header(value: str, body_label: str) -> str:
    """Decode a header's encoded words, and its raw bytes. Those are UTF-8, or else probably in the body's charset."""
    raw = value.encode(errors="surrogateescape")
    text = decode_unicode(raw) or _decode_text(raw, body_label)
    relabelled = _ENCODED_WORD_CHARSET.sub(lambda label: codec_of(label[0]) or "utf-8", text)
    return " ".join(policy.default.header_factory("Subject", relabelled).split())


def _decode_text(data: bytes, label: str) -> str:
    text = decode_declared(data, label)
    if text is None:
        from worker_agent.runtime.parsing.encoding_program import likely_encoding  # Few mails need its models.

        text = data.decode(likely_encoding(data) or "utf-8", errors="replace")
    return text.encode(errors="replace").decode().replace("\r\n", "\n")  # UTF-7 can yield lone surrogates.


def main(preferred: str) -> None:
    """Print the fields."""
    sys.setrecursionlimit(RECURSION_MAX)
    for fields in read_fields(sys.stdin.buffer.read(), prefers_html=preferred == "html"):
        line = json.dumps(fields, ensure_ascii=False) + "\n"
        sys.stdout.buffer.write(line.encode(errors="replace"))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main(sys.argv[1])
