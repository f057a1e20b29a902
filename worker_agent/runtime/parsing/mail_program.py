"""Print the fields of the mail on standard input: `python mail_program.py plain|html`. See process.py.

Each line is a JSON object with some fields of `Mail`, so that the headers are of use even if the body kills it.
"""

from __future__ import annotations

import base64
import codecs
import json
import re
import sys
from collections.abc import Iterator
from email import policy, utils
from email.message import Message
from email.parser import BytesParser
from typing import Any, cast

import webencodings  # type: ignore[import-untyped]

TEXT_CHARS_MAX = 1_000_000
ATTACHMENTS_MAX = 1_000
DEPTH_MAX = 50
HEADER_CHARS_MAX = 4_000
_MESSAGE_ID = re.compile(r"<[!-;=?-~]{1,900}>")
_ATTACHED_MAIL_HEADING = "---------- Forwarded message ----------"
_PYTHON_CODECS = ("idna", "punycode", "raw-unicode-escape", "unicode-escape")
"""Python decodes these, but they are not charsets. The first two take quadratic time."""
_WIDER_CODECS = {
    "gbk": "gb18030",
    "iso-2022-jp": "iso2022_jp_ext",
    "euc-kr": "cp949",
    "shift_jis": "cp932",
    "big5": "big5hkscs",
}
"""Python's codecs of these names lack characters that a browser reads. webencodings 0.6 maps only the last three."""
_NOT_FOR_MAIL = ("replacement", "x-user-defined", "utf-16le")
"""What browsers make of labels that mean more in a mail: ISO-2022-KR is text, and UTF-16 may have either byte order."""
_ENCODED_WORD_CHARSET = re.compile(r"(?<==\?)[^?\s*]++(?=(?:\*[\w-]++)?\?[bBqQ]\?)")


class _BoundedHeaders(policy.Compat32):
    """Cuts long headers, which take quadratic time to parse. The default policy also raises on malformed ones."""

    def header_fetch_parse(self, name: str, value: str) -> str:
        raw = value[:HEADER_CHARS_MAX].encode(errors="surrogateescape")
        return " ".join(raw.decode(errors="replace").split())


class _Part(Message):
    """Refuses deep nesting, because the parser compares each line with the boundaries of all the parts around it."""

    depth = 0

    def attach(self, payload: Any) -> None:
        if self.depth == DEPTH_MAX:
            raise ValueError(f"the mail's parts are nested more than {DEPTH_MAX} deep")
        payload.depth = self.depth + 1
        super().attach(payload)


def read_fields(raw: bytes, *, prefers_html: bool) -> Iterator[dict[str, Any]]:
    """Yield a mail's fields. Raises an exception of any type if they are not all of the mail."""
    parser = BytesParser(_Part, policy=_BoundedHeaders())
    head, _, _ = raw.partition(b"\r\n\r\n")
    headers = parser.parsebytes(head, headersonly=True)
    earlier_ids = headers["References"] or headers["In-Reply-To"]
    yield {
        "is_automatic": _is_automatic(headers),
        "sender": utils.parseaddr(headers.get("From", ""))[1],
        "reply_to": utils.parseaddr(headers.get("Reply-To", ""))[1],
        "date": headers.get("Date", ""),
        "references": _MESSAGE_ID.findall(f"{earlier_ids} {headers['Message-ID']}"),
    }
    yield {"subject": _decode_header(headers.get("Subject", ""))}

    message = parser.parsebytes(raw)
    files = [part for part in message.walk() if not part.is_multipart() and not _is_text(part)]
    yield {"attachments": [_file_fields(part) for part in files[:ATTACHMENTS_MAX]]}
    text = _text_of(message, prefers_html=prefers_html).strip()
    yield {"text": text[:TEXT_CHARS_MAX]}
    if len(text) > TEXT_CHARS_MAX or len(files) > ATTACHMENTS_MAX:
        raise ValueError("the mail has too much text or too many attachments")


def _text_of(part: Message, *, prefers_html: bool) -> str:
    media_type = part.get_content_type()
    if _is_text(part):
        text = _decode_text(part, _content_of(part))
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
    return content, part.get_content_type(), _decode_header(part.get_filename(""))


def _is_automatic(message: Message) -> bool:
    return (
        not message.get("Auto-Submitted", "no").lower().startswith("no")
        or message.get("Precedence", "").lower() in ("bulk", "junk", "list", "auto_reply")
        or any(name in message for name in ("List-Id", "X-Autoreply", "X-Autorespond"))
        or message["Return-Path"] == "<>"
        or message.get_content_type() == "multipart/report"
    )


def _codec_of(label: str) -> str:
    """Return Python's codec for a charset. Mail programs use labels as browsers do, where "gb2312" means a superset."""
    try:
        encoding = webencodings.lookup(label)
        if encoding and encoding.name not in _NOT_FOR_MAIL:
            label = _WIDER_CODECS.get(encoding.name, encoding.codec_info.name)
        codec = codecs.lookup(label).name
    except LookupError, ValueError:  # Real mail has charsets such as "unknown-8bit".
        return "utf-8"
    return "utf-8" if codec in _PYTHON_CODECS else codec


def _decode_header(value: str) -> str:
    relabelled = _ENCODED_WORD_CHARSET.sub(lambda label: _codec_of(label[0]), value)
    return " ".join(policy.default.header_factory("Subject", relabelled).split())


def _decode_text(part: Message, data: bytes) -> str:
    try:
        text = data.decode(_codec_of(part.get_content_charset("utf-8")), "replace")
    except LookupError, ValueError:  # Some codecs, such as "hex", do not yield text.
        text = data.decode(errors="replace")
    return text.encode(errors="replace").decode().replace("\r\n", "\n")  # UTF-7 can yield lone surrogates.


def main(preferred: str) -> None:
    """Print the fields."""
    sys.setrecursionlimit(10_000)  # The HTML of a long conversation nests each mail in the next.
    for fields in read_fields(sys.stdin.buffer.read(), prefers_html=preferred == "html"):
        line = json.dumps(fields, ensure_ascii=False) + "\n"
        sys.stdout.buffer.write(line.encode(errors="replace"))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main(sys.argv[1])
