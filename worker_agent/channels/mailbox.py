"""Read a mail account over IMAP, and send from it over SMTP. The calls block, so make them in a step.

mailbox = Mailbox("ann@gmail.com", app_password)
messages, cursor = mailbox.fetch(cursor)
mail = Mail.parse(messages[0])
mailbox.send(mail.sender, f"Re: {mail.subject}", "Thanks.", key=ctx.task_id, references=mail.references)
"""

from __future__ import annotations

import hashlib
import imaplib
import re
import smtplib
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from email import policy, utils
from email.message import EmailMessage
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec

from coordinator.common.model.options import DAY_S
from worker_agent.errors import Outage, PermanentError
from worker_agent.runtime.parsing.process import in_turn, run_program
from worker_agent.sdk.connections import BlockingUserConnection

TIMEOUT_S = 30
REFERENCES_MAX = 10
"""How many of the latest Message-IDs a reply's References header lists, besides the conversation's first."""
REST_LEFT_OUT = "[The rest of this mail is left out, because it is too long or cannot be read.]"
_SMTP_LOGIN_CODES = (530, 534, 535)
_IMAP_LOGIN_ERRORS = ("AUTHENTICATIONFAILED", "AUTHENTICATE failed")
"""Substrings of an IMAP error that mean a refused login. The second is how Microsoft refuses a token."""
_SENDING_LIMIT = re.compile(
    r"^5\.4\.5 "  # Gmail
    r"|SubmissionQuotaExceeded"  # Microsoft 365
    r"|RefuseQuota"  # Outlook.com
    r"|Daily message quota exceeded"  # Amazon SES
    r"|number of allowed outgoing messages"  # Plesk
)
"""Matches the text of an SMTP reply which says that the account has sent too much. Most come with a 5xx code."""
SENDING_LIMIT_DELAY_S = 900
"""How long to wait at a sending limit. It lasts for up to a day, and Gmail also limits logins."""


class LoginRefused(PermanentError):
    """A mail server has refused the login name, the password or the access token."""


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
    """Whether a program has sent it, as with a bounce, an alert or a list. Answering it could start a loop."""
    date: str = ""
    """Its Date header."""
    attachments: list[MailFile] = field(default_factory=list)
    reply_to: str = ""
    """The address to which its author wants replies, if it names one."""
    inbox_id: str = ""
    """The message's id in an `Inbox`. `parse` leaves it empty, for the caller to set."""

    @classmethod
    def parse(cls, raw: bytes, *, prefers_html: bool = False) -> Mail:
        """Parse a message in a process with limits. If a part cannot be read, the text ends with a note. Blocks.

        Args:
            prefers_html: Take the text from the HTML even if there is a plain version. In the mail of shops and
                newsletters, that one often lacks the links, or says only "View this in your browser".
        """
        arguments = ["html" if prefers_html else "plain"]
        output = in_turn(partial(run_program, "mail_program", raw, arguments)).result()
        *lines, _unfinished = output.content.split(b"\n")
        fields: dict[str, Any] = {}
        for line in lines:
            fields |= msgspec.json.decode(line)
        mail = msgspec.convert(fields, cls)
        if not output.has_succeeded:
            mail.text = f"{mail.text}\n{REST_LEFT_OUT}".strip()
        return mail


def _one_line(value: str) -> str:
    """Keep a value from adding headers. Older Pythons would decode an encoded word, and write its line breaks."""
    return " ".join(value.replace("=?", "= ?").split())


@dataclass(frozen=True)
class Mailbox:
    """A mail account. Connections always use TLS, and verify the server's certificate.

    Its methods raise `Outage` if a server is unavailable or the account has reached its sending limit, and
    `PermanentError` if a server refuses the login or a message.
    """

    address: str
    password: str = field(default="", repr=False)
    """For Gmail, an app password. See `connected` for an account without one."""
    imap: str = "imaps://imap.gmail.com"
    """`imaps://HOST[:PORT]`."""
    smtp: str = "smtps://smtp.gmail.com"
    """`smtps://HOST[:PORT]`, or `smtp://` for STARTTLS."""
    username: str = ""
    """The login name, if it is not the address."""
    ca_file: str | None = None
    """The CA of a private server."""
    connection: BlockingUserConnection | None = field(default=None, repr=False)
    """Gives the access tokens for XOAUTH2, in place of a password."""

    @classmethod
    def connected(cls, connection: BlockingUserConnection, **settings: Any) -> Mailbox:
        """Return the mailbox of the account that a user has connected. Its methods can also raise `NotConnected`.

        Args:
            connection: From `ctx.blocking.connection(gmail)`.
            **settings: Other fields, such as `imap` and `smtp` for another service than Gmail.

        Raises:
            NotConnected: The user has not connected it.
        """
        address = settings.pop("address", "") or connection.account()
        if not address:
            raise PermanentError("the service has not named the account; ask for the scopes openid and email")
        return cls(address, connection=connection, **settings)

    def __post_init__(self) -> None:
        if not re.fullmatch(r"imaps://[^@/ ]+", self.imap) or not re.fullmatch(r"smtps?://[^@/ ]+", self.smtp):
            raise ValueError("invalid mail server; write imaps://HOST[:PORT], and smtps:// or smtp://HOST[:PORT]")
        if not self.password.isascii():  # The libraries' own error would hold the password, and be recorded.
            raise LoginRefused(f"the password of {self.address} is not ASCII; look for a pasted non-breaking space")

    def fetch(self, cursor: str = "", *, count_max: int = 20, bytes_max: int = 1_000_000) -> tuple[list[bytes], str]:
        """Return the next messages, and the next cursor.

        Args:
            cursor: What the previous call has returned. See `Inbox.search`.
            count_max: The most messages to return.
            bytes_max: Where each is cut off.
        """
        with self.inbox() as inbox:
            mail_ids, next_cursor = inbox.search(cursor, count_max)
            messages = [inbox.read(mail_id, bytes_max) for mail_id in mail_ids]
        return [raw for raw in messages if raw], next_cursor

    def latest(self, containing: str = "", *, count_max: int = 20, bytes_max: int = 1_000_000) -> list[bytes]:
        """Return the newest messages of the inbox, oldest first.

        Args:
            containing: Only those that have this text in their headers or body, as the server's search finds it.
            count_max: The most messages to return.
            bytes_max: Where each is cut off.
        """
        with self.inbox() as inbox:
            messages = [inbox.read(mail_id, bytes_max) for mail_id in inbox.latest(containing, count_max)]
        return [raw for raw in messages if raw]

    @contextmanager
    def inbox(self) -> Iterator[Inbox]:
        """Connect to the inbox."""
        imap = self._with_login(self._open_imap)
        try:
            with self._translate_errors(self.imap):
                yield Inbox(imap)
        finally:
            _close(imap)

    def _open_imap(self, token: str) -> imaplib.IMAP4:
        with self._translate_errors(self.imap), ExitStack() as on_error:
            url = urlsplit(self.imap)
            tls = ssl.create_default_context(cafile=self.ca_file)
            imap = imaplib.IMAP4_SSL(url.hostname or "", url.port or 993, ssl_context=tls, timeout=TIMEOUT_S)
            on_error.callback(_close, imap)
            if token:
                # A second challenge describes a refusal, and the server waits for an empty answer to it.
                imap.authenticate("XOAUTH2", lambda challenge: b"" if challenge else self._xoauth2(token).encode())
            else:
                imap.login(self.username or self.address, self.password)
            on_error.pop_all()
            return imap

    def _with_login[T](self, action: Callable[[str], T]) -> T:
        """Call a function with an access token, or with "" for the password. A refused token is refreshed once."""
        if self.connection is None:
            return action("")
        token = self.connection.access_token()
        try:
            return action(token)
        except LoginRefused:
            return action(self.connection.access_token(rejected=token))

    def _xoauth2(self, token: str) -> str:
        return f"user={self.username or self.address}\x01auth=Bearer {token}\x01\x01"

    def send(
        self,
        to: str,
        subject: str,
        text: str,
        *,
        key: str,
        html: str = "",
        references: Sequence[str] = (),
        files: Sequence[tuple[bytes, str, str]] = (),
        is_automatic: bool = False,
    ) -> str:
        """Send a message, and return its Message-ID.

        Args:
            to: The recipient's address.
            subject: One line.
            text: The body, as plain text.
            key: Determines the Message-ID. Pass the same one in a retry, so that the receiver can drop the duplicate.
            html: The same content as `text`, for programs that show HTML.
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
        if html:
            message.add_alternative(html, subtype="html")
        for file in files:
            _attach(message, MailFile(*file))

        def transmit(token: str) -> None:
            with self._translate_errors(self.smtp):
                self._transmit(message, token)

        self._with_login(transmit)
        return message_id

    def _transmit(self, message: EmailMessage, token: str) -> None:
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
            if token:
                smtp.ehlo()
                smtp.auth("XOAUTH2", lambda challenge=b"": "" if challenge else self._xoauth2(token))
            else:
                smtp.login(self.username or self.address, self.password)
            smtp.send_message(message)

    @contextmanager
    def _translate_errors(self, server: str) -> Iterator[None]:
        try:
            yield
        except (OSError, imaplib.IMAP4.error) as error:  # An SMTPException is an OSError.
            code, text = _smtp_reply(error)
            problem = f"{server} failed for {self.address}: {error}"
            if code in _SMTP_LOGIN_CODES or any(each in problem for each in _IMAP_LOGIN_ERRORS):
                raise LoginRefused(problem) from None
            if _SENDING_LIMIT.search(text):
                advice = "wait for up to a day, or use an account with a higher limit"
                limit = f"{self.address} has reached its sending limit at {self.smtp} ({code} {text}); {advice}"
                raise Outage(limit, SENDING_LIMIT_DELAY_S) from None
            if code >= 500:
                raise PermanentError(problem) from None
            raise Outage(problem) from None


def _close(imap: imaplib.IMAP4) -> None:
    with suppress(OSError):
        imap.shutdown()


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


def _smtp_reply(error: Exception) -> tuple[int, str]:
    """Return the code and the text of an error's SMTP reply, or 0 and "". Of several, return the least severe."""
    text: str | bytes
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        code, text = min(error.recipients.values(), default=(0, b""))
    elif isinstance(error, smtplib.SMTPResponseException):
        code = error.smtp_code
        text = error.smtp_error
    else:
        return 0, ""
    decoded = text if isinstance(text, str) else text.decode(errors="replace")
    return code, " ".join(decoded.split())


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

    def end(self) -> str:
        """Return a cursor at the end of the inbox, from which `search` finds only mail that arrives later."""
        return f"{self._prefix}{self._announced('UIDNEXT') - 1}"

    def latest(self, containing: str, count_max: int) -> list[str]:
        """Return the ids of the newest messages that contain a text, which may be empty."""
        query = ["ALL"]
        if containing:
            query = ["CHARSET", "UTF-8", "TEXT"]
            # imaplib sends this as the last argument, with its length. So the text cannot add a command.
            self._imap.literal = containing.encode(errors="replace")  # type: ignore[assignment]
        matches = self._data_of(self._imap.uid("SEARCH", *query))[0] or b""
        uids = sorted(map(int, matches.split()))
        return [f"{self._prefix}{uid}" for uid in uids[-count_max:]]

    def read(self, mail_id: str, bytes_max: int) -> bytes:
        """Return the start of a message, or nothing if it is gone."""
        if not re.fullmatch(f"{self._prefix}[1-9][0-9]*", mail_id):  # A model's id must not add a command.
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
