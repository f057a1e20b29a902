"""Mail to and from the assistant's own account.

`poll` reads only the start of each new mail, and passes on the ids of those that claim a known sender. `check` then
verifies each in a line of its sender's own. So a stranger gets no answer, causes no DNS query, and stores no text.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Any, TypeVar

from coordinator.common.model.errors import QueueFull, QuotaExceeded
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.options import DAY_S
from coordinator.features.threads.model import CHANNEL_DEADLINE_S, channel_task
from worker_agent.channels.base import Channel
from worker_agent.channels.mail_signature import HEAD_BYTES_MAX, Unverified, claimed_sender, verify
from worker_agent.channels.mailbox import LoginRefused, Mail, Mailbox
from worker_agent.channels.model import LINK_CODE, Incoming, Media, Outgoing
from worker_agent.channels.tasks import register_task
from worker_agent.errors import Outage, PermanentError
from worker_agent.runtime.replay.identity import digest
from worker_agent.sdk.app import App
from worker_agent.sdk.context import Context, current_context

T = TypeVar("T")

MAIL_BYTES_MAX = 40_000_000
"""Gmail's 25 MB of attachments take 35 MB in base64."""
POLL_MAILS_MAX = 100
TEXT_CHARS_MAX = 100_000
AGE_S_MAX = 7 * DAY_S
"""Older mail is refused, so a fingerprint is needed only for this long."""
DNS_RETRIES_MAX = 36
"""With delays that double from a second to an hour, this is a day."""


def own_text(mail: Mail) -> str:
    """Return what the sender has written, without the quoted history. Of a forwarded mail, return everything."""
    text = mail.text[:TEXT_CHARS_MAX]
    if re.match(r"(?i)fwd?:", mail.subject):  # The prefix keeps somebody else's text from counting as a code.
        return f"[{mail.subject}]\n{text}"
    text = re.split(r"(?m)^(?:-{2,5} ?Original Message|(?:_{10,}\n)?From: .*\n(?:Sent|Date): )", text)[0]
    # A quotation, and the line before it that names its author, which may be wrapped.
    text = re.sub(r"(?m)^(?:(?:On .*\n)?(?=.*?(?:@|wrote)).*: ?\n{1,3})?(?:>.*\n?)+", "", text).strip()
    return text if re.match(r"(?i)re:|$", mail.subject) else f"{text}\n\n[Subject: {mail.subject}]".strip()


class Email(Channel):
    """The assistant's own mail account. An address is a mail address in lower case."""

    name = "email"
    text_chars_max = TEXT_CHARS_MAX
    answer_code_digits = 20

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
        self._mailbox, self._poll_s, self._resolver = mailbox, poll_s, resolver

    def install(self, app: App, task: str) -> None:
        """See `Channel.install`."""
        super().install(app, task)
        for action, function in ("poll", self._poll), ("check", self._check):
            register_task(app, function, channel=self.name, action=action)

    async def invite(self, code: str) -> str:
        """See `Channel.invite`."""
        await self._call(self._read, "")  # Report a wrong password now.
        await current_context().submit(poll := channel_task(self.name, "poll"), user=poll, detached=True)
        return f"Send a mail to {self._mailbox.address} whose first line is {code}"

    async def send(self, message: Outgoing) -> None:
        """See `Channel.send`."""
        subject = re.sub(r"(?i)^(re: *)*", "Re: ", message.details.get("subject", ""))
        options = {"key": message.id, "references": message.details.get("references", "").split(), "is_automatic": True}
        files = [message.file] if message.file else []
        await self._call(self._mailbox.send, message.address, subject, message.text, files=files, **options)

    async def download(self, media: Media) -> bytes:
        """See `Channel.download`."""
        mail_id, index = media.source.split()
        if not (mail := await self._call(lambda: Mail.parse(self._read(mail_id)))).attachments:
            raise PermanentError(f"mail {mail_id} is no longer in the inbox")
        return mail.attachments[int(index)][0]

    async def _poll(self, ctx: Context) -> None:
        """Start a check of each new mail that may be from a user."""

        async def search(cursor: str) -> tuple[list[tuple[str, str, str]], str]:
            return await self._call(self._search, cursor)

        await ctx.schedule("poll", channel_task(self.name, "poll"), every_s=self._poll_s)
        await ctx.commit()
        found, cursor = await ctx.step("search", search, await ctx.state.get("cursor", ""))
        for mail_id, sender, code in found:
            if await self.is_known(ctx, sender) or (code and await self.is_known(ctx, code)):
                try:
                    await self._submit_check(ctx, f"{channel_task(self.name, 'sender')}.{digest(sender)}", mail_id)
                except (QueueFull, QuotaExceeded) as error:  # Waiting would let one flood hold up everybody.
                    if isinstance(error, QueueFull) and not error.is_user_limit:
                        raise Outage(str(error)) from None
                    ctx.log.warning("refused mail %s: %s", mail_id, error)
        await ctx.state.put("cursor", cursor)

    async def _check(self, ctx: Context, mail_id: str, retries: int = 0) -> None:
        """Receive a mail once, if its sender has signed it."""

        async def load() -> tuple[Incoming, float] | str | None:
            raw = await self._call(self._read, mail_id)
            try:
                return await asyncio.to_thread(self._verify, mail_id, raw)
            except (Unverified, Outage) as error:
                ctx.log.warning("mail %s is not accepted: %s", mail_id, error)
                return "retry" if isinstance(error, Outage) else None

        loaded = await ctx.step("load", load)
        if loaded == "retry" and retries < DNS_RETRIES_MAX:
            # As a new task, because a forger can name a failing key and would hold up the sender's real mail.
            await self._submit_check(ctx, ctx.user, mail_id, retries + 1, delay_s=min(2**retries, 3_600))
        if not isinstance(loaded, tuple):
            return
        (incoming, date_s), oldest_s = loaded, (await ctx.now()).timestamp() - AGE_S_MAX
        seen = {key: each for key, each in (await ctx.state.get("seen", {})).items() if each >= oldest_s}
        if incoming.id in seen or date_s < oldest_s:
            return ctx.log.warning("mail %s is not accepted: it is a repetition, or over a week old", mail_id)
        await self.receive(ctx, incoming)
        await ctx.state.put("seen", seen | {incoming.id: date_s})

    async def _submit_check(self, ctx: Context, user: str, mail_id: str, retries: int = 0, delay_s: float = 0) -> None:
        name, arguments = channel_task(self.name, "check"), {"mail_id": mail_id, "retries": retries}
        await ctx.submit(name, arguments, user=user, delay_s=delay_s, deadline_s=CHANNEL_DEADLINE_S, detached=True)

    def _search(self, cursor: str) -> tuple[list[tuple[str, str, str]], str]:
        """Return the id, claimed sender and link code of each new mail, and the next cursor."""
        with self._mailbox.inbox() as inbox:
            found, (ids, cursor) = [], inbox.search(cursor, POLL_MAILS_MAX)
            for mail_id in ids:
                if sender := claimed_sender(raw := inbox.read(mail_id, HEAD_BYTES_MAX)):
                    code = LINK_CODE.match(Mail.parse(raw).text)
                    found.append((mail_id, sender, code[1].lower() if code else ""))
        return found, cursor

    def _read(self, mail_id: str) -> bytes:
        with self._mailbox.inbox() as inbox:
            return inbox.read(mail_id, MAIL_BYTES_MAX)

    def _verify(self, mail_id: str, raw: bytes) -> tuple[Incoming, float]:
        fingerprint, date_s = verify(raw, self._mailbox.address, self._resolver)
        if (mail := Mail.parse(raw)).is_automatic:
            raise Unverified("it was sent automatically")
        media = [Media(f"{mail_id} {index}", *each[1:]) for index, each in enumerate(mail.attachments)]
        details = {"subject": mail.subject, "references": " ".join(mail.references)}
        return Incoming(fingerprint, claimed_sender(raw), own_text(mail), media, details), date_s

    async def _call(self, function: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        try:
            return await asyncio.to_thread(function, *args, **kwargs)
        except LoginRefused as error:  # Keep the mail until an operator has corrected the password.
            raise Outage(str(error)) from None
