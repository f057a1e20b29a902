"""Read a mail account over IMAP, and send from it over SMTP. The calls block, so make them in a step.

mailbox = Mailbox("ann@gmail.com", app_password)
messages, cursor = mailbox.fetch(cursor)
mail = Mail.parse(messages[0])
mailbox.send(mail.sender, f"Re: {mail.subject}", "Thanks.", key=ctx.task_id, references=mail.references)
"""

from __future__ import annotations

import codecs
import hashlib
import html
import imaplib
import re
import smtplib
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from email import message_from_bytes, policy, utils
from email.message import EmailMessage, Message
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from coordinator.common.model.options import DAY_S
from worker_agent.errors import Outage, PermanentError

TIMEOUT_S = 30
HEADER_CHARS_MAX = 4_000
REFERENCES_MAX = 10
"""A reply names the conversation's first message, and this many of the latest."""
_MESSAGE_ID = re.compile(r"<[!-;=?-~]{1,900}>")
_PYTHON_CODECS = ("idna", "punycode", "raw-unicode-escape", "unicode-escape")
"""Python decodes these, but they are not charsets. The first two take quadratic time."""
_SMTP_LOGIN_CODES = (530, 534, 535)


class LoginRefused(PermanentError):
    """A mail server has refused the login name or the password."""


class _BoundedHeaders(policy.Compat32):
    """Cuts long headers, which take quadratic time to parse. The default policy also raises on malformed ones."""

    def header_fetch_parse(self, name: str, value: str) -> str:
        raw = value[:HEADER_CHARS_MAX].encode(errors="surrogateescape")
        return " ".join(raw.decode(errors="replace").split())


class MailFile(NamedTuple):
    """An attachment."""

    content: bytes
    media_type: str
    filename: str


@dataclass
class Mail:
    """A parsed message. Anyone can write anything in it, including the sender."""

    sender: str = ""
    subject: str = ""
    text: str = ""
    references: list[str] = field(default_factory=list)
    """The Message-IDs of the conversation, ending with this message's own. Pass them to `send` to reply."""
    is_automatic: bool = False
    """Whether it is a bounce, an automatic reply or from a list. Answering it could start a loop."""
    attachments: list[MailFile] = field(default_factory=list)

    @classmethod
    def parse(cls, raw: bytes) -> Mail:
        """Parse as much of a message as is well formed. Never raises."""
        mail = cls()
        texts: dict[str, list[str]] = {"text/plain": [], "text/html": []}
        with suppress(Exception):  # The standard parser raises many types, even RecursionError.
            message = message_from_bytes(raw, policy=_BoundedHeaders())
            mail.is_automatic = _is_automatic(message)
            _, mail.sender = utils.parseaddr(message.get("From", ""))
            mail.subject = _decode_header(message.get("Subject", ""))
            earlier_ids = message["References"] or message["In-Reply-To"]
            mail.references = _MESSAGE_ID.findall(f"{earlier_ids} {message['Message-ID']}")
            for part in message.walk():
                content = part.get_payload(decode=True)
                if not isinstance(content, bytes):  # It only contains other parts.
                    continue
                filename = _decode_header(part.get_filename(""))
                media_type = part.get_content_type()
                if media_type in texts and not filename:
                    texts[media_type].append(_decode_text(part, content))
                else:
                    mail.attachments.append(MailFile(content, media_type, filename))
        paragraphs = texts["text/plain"] or [_strip_tags(markup) for markup in texts["text/html"]]
        mail.text = "\n".join(paragraphs).strip()
        return mail


def _is_automatic(message: Message) -> bool:
    return (
        not message.get("Auto-Submitted", "no").lower().startswith("no")
        or message.get("Precedence", "").lower() in ("bulk", "junk", "list", "auto_reply")
        or any(name in message for name in ("List-Id", "X-Autoreply", "X-Autorespond"))
        or message["Return-Path"] == "<>"
        or message.get_content_type() == "multipart/report"
    )


def _decode_header(value: str) -> str:
    return " ".join(policy.default.header_factory("Subject", value).split())


def _one_line(value: str) -> str:
    """Keep a value from adding headers. Older Pythons would decode an encoded word, and write its line breaks."""
    return " ".join(value.replace("=?", "= ?").split())


def _decode_text(part: Message, data: bytes) -> str:
    try:
        charset = codecs.lookup(part.get_content_charset("utf-8")).name
        text = data.decode("utf-8" if charset in _PYTHON_CODECS else charset, "replace")
    except (LookupError, ValueError):  # Real mail has charsets such as "unknown-8bit".
        text = data.decode(errors="replace")
    return text.encode(errors="replace").decode().replace("\r\n", "\n")  # UTF-7 can yield lone surrogates.


def _strip_tags(markup: str) -> str:
    """Convert HTML to text, in which a quotation starts with ">"."""
    markup = re.sub(r"(?is)<(style|script)\b.*?(</\1>|\Z)", "", markup)
    markup = " ".join(markup.split())  # Only tags break lines.
    markup = re.sub(r"(?i)<(br|/p|/div|/tr|/li)\b[^<>]*>", "\n", markup)
    markup = re.sub(r"(?is)<blockquote\b.*?(</blockquote>|\Z)", _quote, markup)
    return html.unescape(re.sub(r"<[^<>]*>", "", markup))


def _quote(block: re.Match[str]) -> str:
    return "".join(f"\n> {line}" for line in block[0].split("\n"))


@dataclass(frozen=True)
class Mailbox:
    """A mail account. Connections always use TLS, and verify the server's certificate.

    Its methods raise `Outage` if a server is unavailable, and `PermanentError` if it refuses the login or a message.
    """

    address: str
    password: str = field(repr=False)
    """For Gmail, an app password."""
    imap: str = "imaps://imap.gmail.com"
    """`imaps://HOST[:PORT]`."""
    smtp: str = "smtps://smtp.gmail.com"
    """`smtps://HOST[:PORT]`, or `smtp://` for STARTTLS."""
    username: str = ""
    """The login name, if it is not the address."""
    ca_file: str | None = None
    """The CA of a private server."""

    def __post_init__(self) -> None:
        if not re.fullmatch(r"imaps://[^@/ ]+", self.imap) or not re.fullmatch(r"smtps?://[^@/ ]+", self.smtp):
            raise ValueError("invalid mail server; write imaps://HOST[:PORT], and smtps:// or smtp://HOST[:PORT]")
        if not self.password.isascii():  # The libraries' own error would hold the password, and be recorded.
            raise LoginRefused(f"the password of {self.address} is not ASCII; look for a pasted non-breaking space")

    def fetch(self, cursor: str = "", *, count_max: int = 20, bytes_max: int = 1_000_000) -> tuple[list[bytes], str]:
        """Return the next messages, each cut off at `bytes_max`, and the next cursor. See `Inbox.search`."""
        with self.inbox() as inbox:
            mail_ids, next_cursor = inbox.search(cursor, count_max)
            messages = [inbox.read(mail_id, bytes_max) for mail_id in mail_ids]
        return [raw for raw in messages if raw], next_cursor

    @contextmanager
    def inbox(self) -> Iterator[Inbox]:
        """Connect to the inbox."""
        with self._translate_errors(self.imap):
            url = urlsplit(self.imap)
            tls = ssl.create_default_context(cafile=self.ca_file)
            imap = imaplib.IMAP4_SSL(url.hostname or "", url.port or 993, ssl_context=tls, timeout=TIMEOUT_S)
            try:
                imap.login(self.username or self.address, self.password)
                yield Inbox(imap)
            finally:
                with suppress(OSError):
                    imap.shutdown()

    def send(
        self,
        to: str,
        subject: str,
        text: str,
        *,
        key: str,
        references: Sequence[str] = (),
        files: Sequence[tuple[bytes, str, str]] = (),
        is_automatic: bool = False,
    ) -> str:
        """Send a message, and return its Message-ID.

        Args:
            key: Determines the Message-ID. Pass the same one in a retry, so that the receiver can drop the duplicate.
            references: The `references` of the mail that this answers.
            files: Attachments, like those of `Mail`.
            is_automatic: Tells other programs not to answer.
        """
        message = EmailMessage(policy.SMTP.clone(cte_type="7bit", refold_source="none"))
        message["From"] = self.address
        message["To"] = _one_line(to)
        message["Subject"] = _one_line(subject)
        message["Date"] = utils.formatdate(usegmt=True)
        domain = self.address.rpartition("@")[2]
        message_id = f"<{hashlib.sha256(key.encode()).hexdigest()[:32]}@{domain}>"
        _set_ids(message, message_id, references)
        if is_automatic:
            message["Auto-Submitted"] = "auto-replied"
            message["X-Auto-Response-Suppress"] = "All"
        message.set_content(text)
        for file in files:
            _attach(message, MailFile(*file))
        with self._translate_errors(self.smtp):
            self._transmit(message)
        return message_id

    def _transmit(self, message: EmailMessage) -> None:
        url = urlsplit(self.smtp)
        host = url.hostname or ""
        tls = ssl.create_default_context(cafile=self.ca_file)
        uses_starttls = url.scheme == "smtp"
        if uses_starttls:
            smtp = smtplib.SMTP(host, url.port or 587, timeout=TIMEOUT_S)
        else:
            smtp = smtplib.SMTP_SSL(host, url.port or 465, timeout=TIMEOUT_S, context=tls)
        with closing(smtp):  # Without QUIT, whose failure would have an accepted message sent again.
            if uses_starttls:
                smtp.starttls(context=tls)
            smtp.login(self.username or self.address, self.password)
            smtp.send_message(message)

    @contextmanager
    def _translate_errors(self, server: str) -> Iterator[None]:
        try:
            yield
        except (OSError, imaplib.IMAP4.error) as error:  # An SMTPException is an OSError.
            code = _smtp_code(error)
            problem = f"{server} failed for {self.address}: {error}"
            if code in _SMTP_LOGIN_CODES or "AUTHENTICATIONFAILED" in problem:
                raise LoginRefused(problem) from None
            if code >= 500:
                raise PermanentError(problem) from None
            raise Outage(problem) from None


def _set_ids(message: EmailMessage, message_id: str, references: Sequence[str]) -> None:
    # Set raw, because folding would encode a long id, which breaks threading.
    message.set_raw("Message-ID", message_id)
    earlier_ids = " ".join(references).split()  # Without line breaks, which could add headers.
    if earlier_ids:
        first, *later = earlier_ids
        message.set_raw("In-Reply-To", earlier_ids[-1])
        message.set_raw("References", "\n ".join([first, *later[-REFERENCES_MAX:]]))


def _attach(message: EmailMessage, file: MailFile) -> None:
    # The content of a multipart or message type would have to be parsed, so it is sent as opaque bytes.
    media_type = re.match(r"(?!multipart/|message/)([\w.+-]+)/([\w.+-]+)", file.media_type, re.ASCII)
    maintype, subtype = media_type.groups() if media_type else ("application", "octet-stream")
    message.add_attachment(file.content, maintype, subtype, filename=_one_line(file.filename) or "file")


def _smtp_code(error: Exception) -> int:
    """Return the SMTP reply code of an error, or 0. Of several recipients' codes, return the least severe."""
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return min((code for code, _ in error.recipients.values()), default=0)
    if isinstance(error, smtplib.SMTPResponseException):
        return error.smtp_code
    return 0


class Inbox:
    """A connection that marks nothing as read. A message's id is "UIDVALIDITY:UID", which is never reused."""

    def __init__(self, imap: imaplib.IMAP4) -> None:
        self._imap = imap
        self._data_of(imap.select(readonly=True))
        self._prefix = f"{self._announced('UIDVALIDITY')}:"

    def search(self, cursor: str, count_max: int) -> tuple[list[str], str]:
        """Return the ids after a cursor, and the next cursor. If it is empty or outdated, start at yesterday."""
        if cursor.startswith(self._prefix):
            last_uid = int(cursor.removeprefix(self._prefix))
            query = f"UID {last_uid + 1}:*"  # This also matches the newest message, however old.
        else:
            last_uid = 0
            yesterday = imaplib.Time2Internaldate(time.time() - DAY_S)  # Such as '"01-Jan-2026 12:00:00 +0000"'.
            query = f"SINCE {yesterday[1:12]}"
        matches = self._data_of(self._imap.uid("SEARCH", query))[0] or b""
        new_uids = sorted(uid for uid in map(int, matches.split()) if uid > last_uid)[:count_max]
        if new_uids:
            last_uid = new_uids[-1]
        elif not last_uid:  # Everything in the inbox is older than yesterday.
            last_uid = self._announced("UIDNEXT") - 1
        return [f"{self._prefix}{uid}" for uid in new_uids], f"{self._prefix}{last_uid}"

    def read(self, mail_id: str, bytes_max: int) -> bytes:
        """Return the start of a message, or nothing if it is gone."""
        if not mail_id.startswith(self._prefix):
            return b""
        uid = mail_id.removeprefix(self._prefix)
        parts = self._data_of(self._imap.uid("FETCH", uid, f"(BODY.PEEK[]<0.{bytes_max}>)"))
        # imaplib returns content as (envelope, bytes), between plain bytes for the rest of the response.
        return b"".join(part[1] for part in parts if isinstance(part, tuple))

    def _announced(self, name: str) -> int:
        """Return a number that the server sent when the inbox was selected."""
        _, values = self._imap.response(name)
        return int(values[0])

    def _data_of(self, response: tuple[str, list[Any]]) -> list[Any]:
        status, data = response
        if status != "OK":
            raise self._imap.error(f"{status} {data}")
        return data
