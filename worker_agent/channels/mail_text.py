"""Tell what the sender of a mail has written from what they have only quoted or forwarded. Pure."""

from __future__ import annotations

import binascii
import re
from contextlib import suppress
from typing import NamedTuple

from worker_agent.channels.mailbox import REST_LEFT_OUT, Mail
from worker_agent.channels.model import LINK_CODE_PATTERN

TEXT_CHARS_MAX = 100_000

_REPLY_SUBJECT = re.compile(r"(?i)re:")
_FORWARD_SUBJECT = re.compile(r"(?i)fwd?:")
_HISTORY_START = re.compile(r"(?m)^(?:-{2,5} ?Original Message|(?:_{10,}\n)?From: .*\n(?:Sent|Date): )")
"""Where Outlook and similar programs start the earlier mails, which they do not mark with ">"."""
_QUOTATION = re.compile(r"(?m)^(?:(?:On .*\n)?(?=.*?(?:@|wrote)).*: ?\n{1,3})?(?:>.*\n?)+")
"""Lines that start with ">", and the line before them that names their author, which may be wrapped."""
_NOTE_END = re.compile(r"(?m)^(?:-{3,}|_{10,}|>|From: |Begin forwarded message:).*")
"""The first line that may belong to a forwarded mail. Most programs begin one with a rule, in any language."""


class MailText(NamedTuple):
    """A mail's subject and text, by who has written them."""

    own: str
    quoted: str = ""
    """The history of a reply."""
    forwarded: str = ""


def divide_text(mail: Mail) -> MailText:
    """Return the parts of a mail's first `TEXT_CHARS_MAX` characters."""
    text = mail.text[:TEXT_CHARS_MAX]
    if len(mail.text) > TEXT_CHARS_MAX:
        text += f"\n{REST_LEFT_OUT}"
    note_end = _NOTE_END.search(text)
    has_forward_heading = note_end is not None and "forwarded message" in note_end[0].lower()
    if has_forward_heading or _FORWARD_SUBJECT.match(mail.subject):
        start = note_end.start() if note_end else 0  # Without such a line, any part may be somebody else's.
        return MailText(own=text[:start].strip(), forwarded=f"{mail.subject}\n{text[start:]}".strip())

    history = _HISTORY_START.search(text)
    start = history.start() if history else len(text)
    own = _QUOTATION.sub("", text[:start]).strip()
    quoted = "".join([*_QUOTATION.findall(text[:start]), text[start:]]).strip()
    if mail.subject and not _REPLY_SUBJECT.match(mail.subject):
        own = f"{own}\n\n[Subject: {mail.subject}]".strip()
    return MailText(own=own, quoted=quoted)


def claimed_link_code(raw: bytes) -> str:
    """Return the first link code in a mail's body, in any transfer encoding, or "".

    Everybody's mail waits while the poll does this for a stranger's, so it parses neither MIME nor HTML.
    """
    _head, *paragraphs = raw.split(b"\r\n\r\n")
    for paragraph in paragraphs:
        content = binascii.a2b_qp(paragraph)  # Plain text keeps its code.
        encoded, _, _ = paragraph.partition(b"\r\n--")
        with suppress(binascii.Error):
            content += binascii.a2b_base64(encoded + b"==")
        code = re.search(LINK_CODE_PATTERN.encode(), content.lower())
        if code:
            return code[0].decode()
    return ""
