"""Mail to and from the assistant's own account.

`poll` reads only the start of each new mail, and passes on the ids of those that claim a known sender. `check` then
verifies each in a task queue for its sender. So a stranger gets no answer, causes no DNS query, and leaves only an
address in the list of refusals.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from coordinator.apps.threads.model import CHANNEL_DEADLINE_S, channel_task
from coordinator.common.model.errors import QueueFull, QuotaExceeded
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.options import DAY_S
from worker_agent.channels import link_tokens, reasons
from worker_agent.channels.base import Channel
from worker_agent.channels.common import raise_outage_if_pool_is_full, register_task
from worker_agent.channels.directory import Directory
from worker_agent.channels.formatting.parsing import to_html
from worker_agent.channels.formatting.rendering import to_plain
from worker_agent.channels.mail_signature import HEAD_BYTES_MAX, Unverified, claimed_sender, verify
from worker_agent.channels.mail_text import TEXT_CHARS_MAX, claimed_link_code, divide_text, reply_subject
from worker_agent.channels.mailbox import Inbox, LoginRefused, Mail, Mailbox, MailFile
from worker_agent.channels.model import Incoming, Media, Outgoing
from worker_agent.channels.refusals import ListsRefusals, Refusal, report
from worker_agent.errors import Outage, PermanentError
from worker_agent.integrations.common.versions import began_since
from worker_agent.runtime.invoke import invoke
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.sdk.app import App
from worker_agent.sdk.context import Context, current_context

MAIL_BYTES_MAX = 40_000_000
"""The most bytes that are read of one mail. Gmail's 25 MB of attachments take 35 MB in base64."""
POLL_MAILS_MAX = 100
POLL_PAGES_MAX = 20
"""The most pages of `POLL_MAILS_MAX` mails that one `poll` task reads. It bounds the task's journal."""
ADDRESS_CHARS_MAX = 254
"""The longest sender address that is accepted. SMTP could not deliver a reply to a longer one."""
AGE_S_MAX = 7 * DAY_S
"""The maximum age of an accepted mail, and so how long its fingerprint is kept to detect duplicates."""
DNS_RETRIES_MAX = 36
"""The most retries of a DKIM check while DNS fails. With delays that double from 1 s to an hour, they take a day."""


@dataclass(frozen=True)
class _Claim:
    """What a new mail says about its sender. None of it is verified yet."""

    mail_id: str
    sender: str
    """Empty if it names no valid one."""
    link_code: str
    may_be_signed: bool = True


@dataclass(frozen=True)
class _NewMail:
    claims: list[_Claim]
    next_cursor: str
    unreadable_id: str = ""
    """The mail at which reading has failed. The cursor is past it."""
    may_have_more: bool = False


@dataclass(frozen=True)
class _Verdict:
    """The result of checking a mail's signature."""

    incoming: Incoming | None = None
    """The parsed message, or None if the mail was not accepted, as when it lacks its sender's valid signature."""
    date_s: float = 0
    """Its signed date, in Unix seconds."""
    is_dns_failing: bool = False
    refusal: Refusal | None = None


class Email(Channel, ListsRefusals):
    """The assistant's own mail account. An address is a mail address in lower case."""

    name = "email"
    text_chars_max = TEXT_CHARS_MAX
    answer_code_digits = 20
    joins_messages = False

    def __init__(self, mailbox: Mailbox, *, poll_s: float = 15, resolver: Any = None) -> None:
        """Create the channel. Polling starts when the first link code is asked for.

        Args:
            mailbox: The account that users write to.
            poll_s: How often to look for mail.
            resolver: A `dns.resolver.Resolver` for DKIM keys, in place of the system's.

        Raises:
            ConfigError: The email extra is not installed.
        """
        with requires_extra("email", "Email"):
            import dkim.dnsplug  # noqa: F401
        self._mailbox = mailbox
        self._poll_s = poll_s
        self._resolver = resolver

    def install(self, app: App, task: str) -> None:
        """See `Channel.install`."""
        super().install(app, task)
        register_task(app, self._poll, channel=self.name, action="poll")
        register_task(app, self._reread, channel=self.name, action="reread")
        register_task(app, self._check, channel=self.name, action="check")
        register_task(app, self._refuse, channel=self.name, action="refuse")
        register_task(app, self._refusals, channel=self.name, action="refusals")

    async def invite(self, code: str) -> str:
        """See `Channel.invite`."""
        await _in_thread(self._read, "")  # Log in, to report a wrong password now.
        # The poll runs as a made-up user with the task's name, whose state holds the cursor.
        poll = channel_task(self.name, "poll")
        await current_context().submit(poll, user=poll, detached=True)
        return f"Send a mail to {self._mailbox.address} whose first line is {code}"

    async def send(self, message: Outgoing) -> None:
        """See `Channel.send`."""
        subject = reply_subject(message.details.get("subject", ""), link_tokens.attached(message.details))
        text = to_plain(message.text).text if message.is_markdown else message.text
        has_markup = text != message.text
        await _in_thread(
            self._mailbox.send,
            to=message.address,
            subject=subject,
            text=text,
            html=to_html(message.text) if has_markup else "",
            key=message.id,
            references=message.details.get("references", "").split(),
            files=_attachments_of(message),
            is_automatic=True,
        )

    async def download(self, media: Media) -> bytes:
        """See `Channel.download`."""
        mail_id, index = media.source.split()
        raw = await _in_thread(self._read, mail_id)
        mail: Mail = await invoke(Mail.parse, raw)
        if not mail.attachments:
            raise PermanentError(f"mail {mail_id} is no longer in the inbox")
        return mail.attachments[int(index)].content

    # The task `poll`

    async def _poll(self, ctx: Context) -> None:
        """Start a check of each new mail that may be from a user."""
        await ctx.schedule("poll", channel_task(self.name, "poll"), every_s=self._poll_s)
        await ctx.commit()  # Polling goes on even if this run fails.
        cursor = await ctx.state.get("cursor", "")
        for _ in range(POLL_PAGES_MAX):  # With one page in a run, each page of spam would delay users by a period.
            new_mail = await ctx.step("search", self._search, cursor)
            await self._start_checks(ctx, new_mail.claims)
            if new_mail.unreadable_id:
                await self._submit_reread(ctx, new_mail.unreadable_id)
            cursor = new_mail.next_cursor
            if not new_mail.may_have_more:
                break
        await ctx.state.put("cursor", cursor)

    async def _start_checks(self, ctx: Context, claims: list[_Claim]) -> None:
        keys = [key for claim in claims for key in (claim.sender, claim.link_code) if key]
        known = await Directory(self.name).find_known(ctx, keys)
        refusals = []
        for claim in claims:
            if claim.sender not in known and claim.link_code not in known:
                refusals.append(_refusal_of_stranger(claim))
                continue
            # The check of an unsigned mail only reports its refusal, so the sender's real mail must not wait for it.
            user = self._user_for(claim.sender if claim.may_be_signed else "unsigned")
            try:
                await self._submit_check(ctx, claim.mail_id, user=user)
            except (QueueFull, QuotaExceeded) as error:
                raise_outage_if_pool_is_full(error)
                ctx.log.warning("refused mail %s: %s", claim.mail_id, error)
                refusals.append(Refusal(claim.sender, reasons.QUEUE_FULL))
        await report(ctx, self, *refusals)

    def _user_for(self, key: str) -> str:
        """Return a synthetic user id for a key, such as a sender, so that its tasks have their own queue."""
        return f"{channel_task(self.name, 'sender')}.{digest(key)}"

    async def _search(self, cursor: str) -> _NewMail:
        return await _in_thread(self._read_claims, cursor)

    def _read_claims(self, cursor: str) -> _NewMail:
        claims = []
        with self._mailbox.inbox() as inbox:
            mail_ids, next_cursor = inbox.search(cursor, POLL_MAILS_MAX)
            for mail_id in mail_ids:
                try:
                    claims += _claims_of(inbox, mail_id)
                except Exception:  # It may fail for this mail every time, and the connection may be broken now.
                    return _NewMail(claims, next_cursor=mail_id, unreadable_id=mail_id, may_have_more=True)
        return _NewMail(claims, next_cursor, may_have_more=len(mail_ids) == POLL_MAILS_MAX)

    # The task `reread`, which runs as a made-up user for each mail

    async def _submit_reread(self, ctx: Context, mail_id: str) -> None:
        name = channel_task(self.name, "reread")
        user = self._user_for(mail_id)
        await ctx.submit(name, {"mail_id": mail_id}, user=user, deadline_s=CHANNEL_DEADLINE_S, detached=True)

    async def _reread(self, ctx: Context, mail_id: str) -> None:
        """Keep trying a mail that the poll could not read."""
        await self._start_checks(ctx, await ctx.step("read", self._read_one, mail_id))

    async def _read_one(self, mail_id: str) -> list[_Claim]:
        def read() -> list[_Claim]:
            with self._mailbox.inbox() as inbox:
                return _claims_of(inbox, mail_id)

        return await _in_thread(read)

    # The task `check`, which runs as a made-up user for each claimed sender

    async def _submit_check(
        self, ctx: Context, mail_id: str, *, user: str, retries: int = 0, delay_s: float = 0
    ) -> None:
        name = channel_task(self.name, "check")
        arguments = {"mail_id": mail_id, "retries": retries}
        await ctx.submit(name, arguments, user=user, delay_s=delay_s, deadline_s=CHANNEL_DEADLINE_S, detached=True)

    async def _check(self, ctx: Context, mail_id: str, retries: int = 0) -> None:
        """Receive a mail once, if its sender has signed it."""
        verdict = await ctx.step("load", self._load, mail_id)
        if verdict.is_dns_failing and retries < DNS_RETRIES_MAX:
            # As a new task, because a forger can name a failing key and would hold up the sender's real mail.
            delay_s = min(2**retries, 3_600)
            await self._submit_check(ctx, mail_id, user=ctx.user, retries=retries + 1, delay_s=delay_s)
        elif verdict.refusal:
            await report(ctx, self, verdict.refusal)
        incoming = verdict.incoming
        if incoming is None:
            return

        # Anybody who has a copy of a signed mail can send it again, so remember its fingerprint while it is valid.
        now = await ctx.now()
        oldest_s = now.timestamp() - AGE_S_MAX
        stored = await ctx.state.get("seen", {})
        seen = {fingerprint: date_s for fingerprint, date_s in stored.items() if date_s >= oldest_s}
        if incoming.id in seen or verdict.date_s < oldest_s:
            reason = reasons.REPEATED if incoming.id in seen else reasons.TOO_OLD
            ctx.log.warning("mail %s is not accepted: %s", mail_id, reason.text)
            await report(ctx, self, Refusal(incoming.address, reason))
            return
        await self.receive(ctx, incoming)
        seen[incoming.id] = verdict.date_s
        await ctx.state.put("seen", seen)

    async def _load(self, mail_id: str) -> _Verdict:
        ctx = current_context()
        raw = await _in_thread(self._read, mail_id)
        # A worker from before version 3 would take the mail without comparing its token.
        takes_tokens = began_since(ctx, cluster_version=3)
        try:
            # It waits for its sender's turn, which must not take one of the few threads of `to_thread`.
            verdict: _Verdict = await invoke(partial(self._verify, mail_id, raw, takes_tokens=takes_tokens))
        except (Unverified, Outage) as error:
            ctx.log.warning("mail %s is not accepted: %s", mail_id, error)
            reason = error.reason if isinstance(error, Unverified) else reasons.DNS_FAILING
            return _Verdict(is_dns_failing=isinstance(error, Outage), refusal=Refusal(claimed_sender(raw), reason))
        return verdict

    def _verify(self, mail_id: str, raw: bytes, *, takes_tokens: bool) -> _Verdict:
        if not raw:
            raise Unverified(reasons.GONE)
        if len(raw) >= MAIL_BYTES_MAX:
            raise Unverified(reasons.TOO_LARGE)
        signed = verify(raw, self._mailbox.address, self._resolver)
        mail = Mail.parse(raw)
        if mail.is_automatic:
            raise Unverified(reasons.AUTOMATIC)
        incoming = _incoming_of(mail, mail_id, fingerprint=signed.fingerprint, sender=claimed_sender(raw))
        if signed.covers_recipient:
            return _Verdict(incoming, signed.date_s)

        if not takes_tokens:
            raise Unverified(reasons.UPGRADING)
        if incoming.shared and link_tokens.is_in(mail.text):  # It forwards our own mail, so it was for somebody else.
            raise Unverified(reasons.FORWARDED_TOKEN)
        details = incoming.details | link_tokens.claim(mail.subject)
        return _Verdict(replace(incoming, details=details), signed.date_s)

    def _read(self, mail_id: str) -> bytes:
        with self._mailbox.inbox() as inbox:
            return inbox.read(mail_id, MAIL_BYTES_MAX)


def _claims_of(inbox: Inbox, mail_id: str) -> list[_Claim]:
    """Return a mail's one claim, or none if it is gone."""
    start = inbox.read(mail_id, HEAD_BYTES_MAX)
    if not start:
        return []
    sender = claimed_sender(start)
    if not sender or len(sender) > ADDRESS_CHARS_MAX:
        return [_Claim(mail_id, sender="", link_code="")]
    may_be_signed = b"dkim-signature:" in start.lower()
    return [_Claim(mail_id, sender, claimed_link_code(start), may_be_signed=may_be_signed)]


def _refusal_of_stranger(claim: _Claim) -> Refusal:
    if not claim.sender:
        reason = reasons.MALFORMED
    elif claim.link_code:
        reason = reasons.BAD_LINK_CODE
    else:
        reason = reasons.NOT_LINKED
    return Refusal(claim.sender, reason, is_stranger=True)


def _incoming_of(mail: Mail, mail_id: str, *, fingerprint: str, sender: str) -> Incoming:
    """Return a mail as a message, without tokens. A reply quotes our subject, and an attached mail is named by it."""
    media = [
        Media(source=f"{mail_id} {index}", media_type=file.media_type, filename=link_tokens.remove(file.filename))
        for index, file in enumerate(mail.attachments)
    ]
    subject = link_tokens.remove(mail.subject)
    text = divide_text(replace(mail, subject=subject, text=link_tokens.remove(mail.text)))
    return Incoming(
        id=fingerprint,
        address=sender,
        text=text.own,
        media=media,
        quoted=text.quoted,
        shared={"Forwarded mail": text.forwarded} if text.forwarded else {},
        details={"subject": subject, "references": " ".join(mail.references)},
    )


def _attachments_of(message: Outgoing) -> list[MailFile]:
    if message.file is None:
        return []
    assert isinstance(message.file.content, bytes)  # `deliver` has downloaded it.
    return [MailFile(message.file.content, message.file.media_type, message.file.filename)]


async def _in_thread[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Make a blocking call to the mailbox."""
    try:
        return await asyncio.to_thread(function, *args, **kwargs)
    except LoginRefused as error:  # Keep the mail until an operator has corrected the password.
        raise Outage(str(error)) from None
