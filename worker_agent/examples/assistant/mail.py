"""The user's own mail account. Anyone can write to it, so nothing is sent from it without the user's approval."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Annotated, Any

from pydantic import Field

from worker_agent import App, BlockingContext, Context, NotConnected, Outage, PermanentError, Step, UserFacingError
from worker_agent.channels.mailbox import Mail, Mailbox

from . import agenda, services, spending

MAILS_MAX = 10
TEXT_CHARS_MAX = 2_000
"""A draft must be short enough for an approval to show all of it."""
PAGE_CHARS = 10_000
MAIL_BYTES_MAX = 1_000_000
"""The text comes before the attachments."""
GMAIL_SERVERS = {"imap": Mailbox.imap, "smtp": Mailbox.smtp}
CANNOT_CHECK = "I cannot check your mail. Has its password changed?"
NO_REPLY = "You have had no reply from {} for three days."

app = App()


@dataclass(frozen=True)
class Account:
    """Where the user's mail is. It has no password, so it may be stored."""

    address: str
    imap: str = Mailbox.imap
    smtp: str = Mailbox.smtp
    uses_oauth: bool = False


@app.task(pool="email")
async def connect_mail(ctx: Context, address: str, imap: str = Mailbox.imap, smtp: str = Mailbox.smtp) -> str:
    """Start to check an account with a password. This is no tool, because whoever chooses the server gets that."""
    account = Account(address, imap, smtp)
    await start_checking(ctx, account)
    # This only notes where the inbox ends. If the login fails, nothing is stored.
    _, cursor = await ctx.step("fetch", fetch, ctx.blocking, account, "")
    await ctx.state.put("mail/cursor", cursor)
    return f"Connected to {address}."


async def follow_gmail(ctx: Context) -> None:
    """Start to check the user's Gmail, if they have just connected it."""
    account = await connected_gmail(ctx)
    if account and vars(account) != await ctx.state.get("mail/account"):
        await start_checking(ctx, account)
        await ctx.commit()
        await ctx.submit(check_mail, detached=True)  # So that what arrives from now on is announced.


async def start_checking(ctx: Context, account: Account) -> None:
    """Make the loop check an account, in place of any other."""
    await ctx.state.put("mail/account", vars(account))
    await ctx.state.delete("mail/cursor")
    await ctx.enable_loop(check_mail)


async def stop_checking(ctx: Context, stored: object) -> None:
    """Forget an account, unless the user has just connected another."""
    if await ctx.state.get("mail/account") == stored:
        await ctx.state.delete("mail/account")
        await ctx.unschedule("check_mail")


@app.task(loop="*/10 * * * *", priority="P3", pool="email")
async def check_mail(ctx: Context) -> None:
    """Tell the user who has written."""
    stored = await ctx.state.get("mail/account")
    if stored is None:
        return
    try:
        mails = await receive(ctx, Account(**stored))
    except NotConnected:
        await ctx.transaction("stop checking", stop_checking, ctx, stored)
        await agenda.tell(ctx, "I no longer have access to your Gmail, so I have stopped checking it.")
        return
    except PermanentError as error:
        ctx.log.warning("%s", error)
        await agenda.add(ctx, "report_failures", CANNOT_CHECK)
        return
    await agenda.remove(ctx, "report_failures", CANNOT_CHECK)
    for mail in mails:
        if not mail.is_automatic:  # "I am out of the office" is no reply.
            await agenda.remove(ctx, "chase_replies", NO_REPLY.format(mail.sender.lower()))
    await agenda.tell(ctx, *(f"New mail from {mail.sender}: {mail.subject!r}" for mail in mails))


async def read_mail(ctx: Context, containing: str = "") -> list[dict[str, str]] | str:
    """Return the latest mail in the user's inbox, or the latest that contains a word or a phrase."""
    account = await find_account(ctx)
    with reading():
        mails = await ctx.step("read mail", latest, ctx.blocking, account, containing)
    return [describe(each) for each in mails] or "There is no such mail."


async def read_more_mail(ctx: Context, mail_id: str, start: Annotated[int, Field(ge=0)]) -> str:
    """Return the text of a long mail, from a position on."""
    account = await find_account(ctx)
    with reading():
        mail = await ctx.step("read more mail", load, ctx.blocking, account, mail_id, start)
    return mail.text


@contextmanager
def reading() -> Iterator[None]:
    """Make a failure the tool's result. The user waits, so the turn does not wait for the server."""
    try:
        yield
    except (Outage, PermanentError) as error:
        raise UserFacingError(f"The mail cannot be read: {error}") from None


async def send_mail(
    ctx: Context,
    to: Annotated[str, Field(pattern=r"^[A-Za-z0-9._+'-]+@[A-Za-z0-9.-]+$", max_length=254)],
    subject: Annotated[str, Field(pattern=r"^[^\r\n]*$", max_length=200)],
    text: Annotated[str, Field(max_length=TEXT_CHARS_MAX)],
    in_reply_to: str = "",
) -> str:
    """Show the user a mail, and send it if they approve. For a reply, pass the other mail's id and keep its subject."""
    account = await find_account(ctx)
    draft: dict[str, Any] = {"to": to, "subject": subject, "text": text}
    if in_reply_to:
        with reading():
            original = await ctx.step("read original", load, ctx.blocking, account, in_reply_to)
        draft["references"] = original.references
    prompt = f"Send this mail?\nTo: {to}\nSubject: {subject}\n\n{text}"
    if not await spending.is_approved(ctx, "send", prompt):
        return "Not sent: the user has not approved it."
    try:
        await ctx.step(Step("send", at_most_once=True), send, ctx.blocking, account, **draft)
    except (Outage, PermanentError) as error:
        raise UserFacingError(f"The mail may not have been sent: {error}") from None
    await agenda.add(ctx, "chase_replies", NO_REPLY.format(to.lower()), delay_s=3 * agenda.DAY_S)
    return "Sent."


async def connected_gmail(ctx: Context) -> Account | None:
    """Return the Gmail account that the user has connected, if any."""
    info = await ctx.connection(services.gmail).info() if services.gmail else None
    return Account(info.account, uses_oauth=True) if info else None


async def find_account(ctx: Context) -> Account:
    """Return the user's connected Gmail, or else their account with a password. Raises NotConnected."""
    account = await connected_gmail(ctx)
    if account:
        return account
    stored = await ctx.state.get("mail/account")
    if not stored or stored["uses_oauth"]:
        raise NotConnected("No mail account is connected.")
    return Account(**stored)


async def receive(ctx: Context, account: Account) -> list[Mail]:
    """Return the mail that has arrived since the last call. The first call only notes where the inbox ends."""
    old_cursor = await ctx.state.get("mail/cursor", "")
    mails, cursor = await ctx.step("fetch", fetch, ctx.blocking, account, old_cursor)
    if cursor == old_cursor or not await ctx.transaction("move cursor", move_cursor, ctx, old_cursor, cursor):
        return []
    # Mail from machines counts, because an airline is one. But the assistant's own would be announced for ever.
    return [mail for mail in mails if not services.own_address or mail.sender.lower() != services.own_address.lower()]


def fetch(ctx: BlockingContext, account: Account, cursor: str) -> tuple[list[Mail], str]:
    """Return the mail after a cursor, and the next cursor."""
    mailbox = open_mailbox(ctx, account)
    if not cursor:
        with mailbox.inbox() as inbox:
            return [], inbox.end()
    messages, cursor = mailbox.fetch(cursor)
    return [shortened(each) for each in messages], cursor


def latest(ctx: BlockingContext, account: Account, containing: str) -> list[Mail]:
    """Return the start of the newest mails that contain a text."""
    with open_mailbox(ctx, account).inbox() as inbox:
        messages = {each: inbox.read(each, MAIL_BYTES_MAX) for each in inbox.latest(containing, MAILS_MAX)}
    return [replace(shortened(message), inbox_id=mail_id) for mail_id, message in messages.items() if message]


def describe(mail: Mail) -> dict[str, str]:
    """Return a mail as the model sees it."""
    fields = {"from": mail.sender, "date": mail.date, "subject": mail.subject, "text": mail.text}
    if mail.inbox_id:
        fields["id"] = mail.inbox_id
    if mail.reply_to:
        fields["send_replies_to"] = mail.reply_to
    return fields


def load(ctx: BlockingContext, account: Account, mail_id: str, start: int = 0) -> Mail:
    """Return a mail with one page of its text."""
    with open_mailbox(ctx, account).inbox() as inbox:
        message = inbox.read(mail_id, MAIL_BYTES_MAX)
    if not message:
        raise PermanentError(f"the inbox has no mail with the id {mail_id!r:.100}")
    return shortened(message, start=start, chars_max=PAGE_CHARS)


def send(ctx: BlockingContext, account: Account, **draft: Any) -> None:
    """Send a mail from the account."""
    open_mailbox(ctx, account).send(**draft, key=ctx.idempotency_key)


def shortened(message: bytes, *, start: int = 0, chars_max: int = TEXT_CHARS_MAX) -> Mail:
    """Return the part of a message that is worth a place in a prompt."""
    mail = Mail.parse(message, prefers_html=True)
    end = start + chars_max
    text = mail.text[start:end]
    if end < len(mail.text):
        text += f"\n[{len(mail.text) - end} more characters. To read on, call read_more_mail with start={end}.]"
    elif len(message) >= MAIL_BYTES_MAX:
        text += "\n[This mail is very large, so only its start was fetched.]"
    return Mail(
        sender=mail.sender[:254],
        subject=mail.subject[:200],
        text=text,
        references=mail.references,
        reply_to=mail.reply_to[:254],
        is_automatic=mail.is_automatic,
        date=mail.date[:50],
    )


def open_mailbox(ctx: BlockingContext, account: Account) -> Mailbox:
    """Return the account with its token or its password, which only a step can read."""
    if account.uses_oauth:
        if not services.gmail:
            raise NotConnected("Gmail is no longer set up.")
        return Mailbox.connected(ctx.connection(services.gmail), **GMAIL_SERVERS)
    listed = os.environ.get("MAIL_SERVERS", f"{Mailbox.imap} {Mailbox.smtp}").split()
    for server in (account.imap, account.smtp):
        if server not in listed:  # Or a user could reach the private network.
            raise PermanentError(f"mail server {server!r} is not allowed; the operator can add it to MAIL_SERVERS")
    password = ctx.secrets.get("mail_password")
    if not password:
        raise PermanentError(f"the mail password is missing; run `clusterctl secrets set {ctx.user} mail_password`")
    return Mailbox(account.address, password, imap=account.imap, smtp=account.smtp)


async def move_cursor(ctx: Context, old: str, new: str) -> bool:
    """Store how far the inbox has been read. Return False if another check has got that mail first."""
    if await ctx.state.get("mail/cursor", "") != old:
        return False
    await ctx.state.put("mail/cursor", new)
    return True
