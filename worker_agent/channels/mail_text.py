"""Tell what the sender of a mail has written from what they have only quoted or forwarded. Pure."""

from __future__ import annotations

import binascii
import re
from contextlib import suppress
from typing import NamedTuple

from worker_agent.channels.mailbox import REST_LEFT_OUT, Mail
from worker_agent.channels.model import LINK_CODE_PATTERN

TEXT_CHARS_MAX = 100_000
TOPIC_CHARS_MAX = 200
"""The most of a subject that is repeated before a token. Outlook cuts a subject at 255 characters."""

_REPLY_WORDS = "re|aw|sv|vs|antw|r|rif|res|odp|ynt|vá|απ|отв|回复|回覆|答复|返信|회신|답장|השב|رد"
_FORWARD_WORDS = "fwd?|wg|tr|rv|enc|i|vb|vl|doorst|pd|ilt|továbbítás|πρθ|пересл|转发|轉寄|轉發|転送|전달|הועבר"
_COLON = r"\s?[:\uff1a]\s*+"
"""French has a space before it, and Chinese has a wide one."""
_REPLY_PREFIXES = re.compile(rf"(?i)^(?:(?:{_REPLY_WORDS}){_COLON})++")
_FORWARD_PREFIX = re.compile(rf"(?i)(?:{_FORWARD_WORDS}){_COLON}")
_ANY_PREFIXES = re.compile(rf"^(?:\w{{1,12}}+{_COLON})++")

_HISTORY_START = re.compile(r"(?m)^(?:-{2,5} ?Original Message|(?:_{10,}\n)?From: .*\n(?:Sent|Date): )")
"""Where English versions of Outlook and similar programs start the earlier mails, which they do not mark with ">"."""
_LABEL = r"\*?[^\W\d_][^\n:\uff1a]{0,24}+(?::[ \xa0*]|\uff1a)"
_LABELLED_LINES = re.compile(
    r"(?m)^(?:---\n\n)?"  # The text of an <hr>.
    r"(?:(?:(?P<rule>_{10,}+)|(?P<heading>-{2,}+[^\n-]{1,60}+-{2,}+)) *+\n++)?"
    rf"(?P<lines>(?:{_LABEL}.*+\n?)++)"
)
"""Lines such as "Von: Eve" in any language, with the rule or the heading above them."""
_OUTLOOK_RULE = "_" * 32
_YEAR = re.compile(r"(?<!\d)20\d\d(?!\d)")
_TIME = re.compile(r"\d[:.]\d\d(?![\d.])")
_ADDRESS = re.compile(r"@[\w.-]++>|mailto:")
_QUOTATION = re.compile(
    r"(?m)^(?:(?:On .*\n|(?!>).*<\n)?(?=.*?(?:@|wrote)).*: ?\n{1,3}|(?!>).*>\n\w{1,20} ?:\n{1,3})?(?:>.*\n?)+"
)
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
    history_start = _find_history(text, mail.subject)
    is_reply = bool(_REPLY_PREFIXES.match(mail.subject))
    # In a language that is not listed, the subject may be a stranger's too.
    may_be_forward = history_start is not None and not is_reply and bool(_ANY_PREFIXES.match(mail.subject))
    if _says_forward(mail) or may_be_forward:
        note_end = _NOTE_END.search(text)
        starts = [note_end.start() if note_end else None, history_start]
        # Without such a line, any part may be somebody else's.
        start = min((each for each in starts if each is not None), default=0)
        return MailText(own=text[:start].strip(), forwarded=f"{mail.subject}\n{text[start:]}".strip())

    start = len(text) if history_start is None else history_start
    own = _QUOTATION.sub("", text[:start]).strip()
    quoted = "".join([*_QUOTATION.findall(text[:start]), text[start:]]).strip()
    if mail.subject and not is_reply:
        own = f"{own}\n\n[Subject: {mail.subject}]".strip()
    return MailText(own=own, quoted=quoted)


def _says_forward(mail: Mail) -> bool:
    """Return whether a mail says that it is a forward."""
    note_end = _NOTE_END.search(mail.text, 0, TEXT_CHARS_MAX)
    if note_end and "forwarded message" in note_end[0].lower():
        return True
    if mail.subject.upper().startswith("VS:"):  # A forward in Danish and Norwegian, but a reply in Finnish.
        return "\nFra: " in mail.text
    return bool(_FORWARD_PREFIX.match(mail.subject))


def _find_history(text: str, subject: str) -> int | None:
    """Return where the earlier mails start that are not marked with ">"."""
    english = _HISTORY_START.search(text)
    topic = _ANY_PREFIXES.sub("", subject) if _ANY_PREFIXES.match(subject) else ""
    for block in _LABELLED_LINES.finditer(text):
        if english and english.start() < block.start():
            break
        if _is_mail_header(block, topic):
            return block.start()
    return english.start() if english else None


def _is_mail_header(block: re.Match[str], topic: str) -> bool:
    """Tell the headers of an earlier mail from a list that the user has typed, such as that of an appointment."""
    if block["rule"] == _OUTLOOK_RULE:
        return True
    lines = block["lines"].splitlines()
    if len(lines) < 3 or not any(_YEAR.search(each) and _TIME.search(each) for each in lines):
        return False
    # For a colleague, Outlook shows only a name.
    repeats_subject = bool(topic) and any(_ANY_PREFIXES.sub("", each).strip() == topic for each in lines[2:])
    return bool(block["rule"] or block["heading"] or _ADDRESS.search(lines[0]) or repeats_subject)


def reply_subject(subject: str, token: str) -> str:
    """Return the subject of a reply. Without a token only "Re:" changes, because Gmail threads by the subject."""
    if not token:
        return re.sub(r"(?i)^(re: *)*", "Re: ", subject)
    topic = _REPLY_PREFIXES.sub("", subject)[:TOPIC_CHARS_MAX]
    return f"Re: {topic.strip()} [{token}]"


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
