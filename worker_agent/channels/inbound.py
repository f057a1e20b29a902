"""The tasks that bring a message to its user: `route` finds the user, and `receive` acts on the message."""

from __future__ import annotations

import hmac
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field

from coordinator.common.model.errors import (
    InvalidRequest,
    QueueFull,
    QuotaExceeded,
    Refused,
    TaskFinished,
    TaskNotFound,
    UserErased,
    UserSuspended,
)
from coordinator.features.tasks.waits import new_answer
from coordinator.features.threads.calls import File
from coordinator.features.threads.model import (
    ATTACHMENTS_MAX,
    CHANNEL_DEADLINE_S,
    channel_task,
    check_attachment_sizes,
    message_arguments,
)
from worker_agent.channels import model
from worker_agent.channels.common import now_ms, raise_outage_if_pool_is_full, submit_detached
from worker_agent.channels.directory import Directory, Entry, directory_user
from worker_agent.channels.links import CODE_TTL_S, Link, Links
from worker_agent.channels.model import Answer, Incoming, Media, Outgoing
from worker_agent.channels.provider import Provider, unknown_errors_as_outages
from worker_agent.errors import Outage, PermanentError
from worker_agent.runtime.replay.identity import digest
from worker_agent.runtime.requests import SendSignal, Signal
from worker_agent.sdk.context import Context, current_context

RECEIVED_KEPT = 200
"""A repetition of one of this many latest messages is dropped."""
NO_OPEN_QUESTION = "No open question has that code. It may have been answered, or withdrawn by a later message."
ANSWER_NEEDS_BUTTON = "To answer the question, please use its buttons."
ANSWER_NEEDS_CODE = "To answer the question, please add its number to your YES or NO."
UNLINKED = "This address is no longer linked."


class Router:
    """The task `route`. It runs as the directory user of the sender's address, so it can read that entry itself."""

    def __init__(self, channel: str, directory: Directory) -> None:
        self._channel = channel
        self._directory = directory

    async def route(self, ctx: Context, incoming: Incoming) -> None:
        """Pass a message to the user that its sender is linked to, or else to the one that its code is for.

        A code from a linked address stays unused. Otherwise whoever got a person to open their own link would read that
        person's next messages.
        """
        address_key = self._directory.state_key(incoming.address)
        stored = await ctx.state.get(address_key)
        if stored:
            try:
                await self._pass_on(ctx, incoming, Entry(**stored), has_valid_code=False)
                return
            except UserErased:
                await ctx.state.delete(address_key)

        entry = await self._redeem_code(ctx, incoming.text)
        if entry is None:
            return  # A stranger gets no answer, and leaves no state.
        with suppress(UserErased):
            if await self._pass_on(ctx, incoming, entry, has_valid_code=True):
                await ctx.state.put(address_key, entry)

    async def _redeem_code(self, ctx: Context, text: str) -> Entry | None:
        """Use up the link code in a message. Return its entry, or None if it has no valid code."""
        code = model.find_link_code(text)
        if not code:
            return None
        entry = await self._directory.take(ctx, code)
        if entry is None:
            return None
        # The task that deletes an expired code may be late.
        is_expired = await now_ms(ctx) > entry.since_ms + 1000 * CODE_TTL_S
        return None if is_expired else entry

    async def _pass_on(self, ctx: Context, incoming: Incoming, entry: Entry, *, has_valid_code: bool) -> bool:
        """Submit `receive` for an entry's user, and return whether it was accepted.

        Raises:
            UserErased: The entry predates an erasure.
        """
        try:
            await submit_detached(
                ctx,
                channel_task(self._channel, "receive"),
                {"incoming": incoming, "since_ms": entry.since_ms, "has_valid_code": has_valid_code},
                user=entry.user,
                since_ms=entry.since_ms,
                deadline_s=CHANNEL_DEADLINE_S,
            )
        except (UserSuspended, QuotaExceeded, QueueFull) as error:
            raise_outage_if_pool_is_full(error)
            ctx.log.warning("refused a message: %s", error)
            return False
        return True


async def submit_route(ctx: Context, channel: str, incoming: Incoming) -> None:
    """Hand a message to the task `route`."""
    route = channel_task(channel, "route")
    user = directory_user(incoming.address)
    await ctx.submit(route, {"incoming": incoming}, user=user, deadline_s=CHANNEL_DEADLINE_S, detached=True)


@dataclass
class _Downloads:
    attachments: list[dict[str, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """One for each file that was left out. They are added to the message's text, so that the model knows."""


class Receiver:
    """The task `receive`. It runs as the user, and submits the app's `turn_task`, which has `turn_parameters`."""

    def __init__(self, provider: Provider, links: Links, turn_task: str, turn_parameters: Collection[str]) -> None:
        self._provider = provider
        self._links = links
        self._turn_task = turn_task
        self._turn_parameters = turn_parameters
        self._thread_id = provider.name
        self._received_key = f"channels/received/{provider.name}"

    async def receive(self, ctx: Context, incoming: Incoming, since_ms: int, has_valid_code: bool) -> None:
        """Turn a message into a link, the answer to an approval, a reset, or a turn."""
        if has_valid_code:
            await self._links.replace(ctx, incoming.address, since_ms)
            await self._remember(ctx, incoming)
            await self._say(ctx, f"This address is now linked to {ctx.user}.")
            return

        link = await self._links.read(ctx)
        if link is None or link.address != incoming.address or link.since_ms != since_ms:
            # The directory's entry is out of date. While it is there, the address could not be linked again.
            await self._links.release_now(ctx, incoming.address, since_ms)
            if model.find_link_code(incoming.text):
                await submit_route(ctx, self._provider.name, incoming)
            return
        # In a step, because a replay could not read the ids that have been trimmed since.
        if await ctx.step("check", self._is_repeated, incoming.id):
            return
        await self._remember(ctx, incoming)
        await self._act_on(ctx, incoming, link)

    async def _is_repeated(self, message_id: str) -> bool:
        received = await current_context().state.tail(self._received_key, RECEIVED_KEPT)
        return digest(message_id) in received

    async def _remember(self, ctx: Context, incoming: Incoming) -> None:
        await ctx.state.append(self._received_key, digest(incoming.id))
        await ctx.state.trim(self._received_key, keep=RECEIVED_KEPT)
        await ctx.state.put(self._links.details_key, incoming.details)
        await ctx.commit()  # The task that delivers the reply reads the link and the details.

    async def _act_on(self, ctx: Context, incoming: Incoming, link: Link) -> None:
        """Act on a new message from the linked address."""
        answer = model.find_answer(incoming.text)
        unlink_code = model.find_unlink_code(incoming.text)
        if model.find_link_code(incoming.text):
            advice = "If you want to change that, send /unlink first."
            await self._say(ctx, f"This address is already linked to {ctx.user}, so the code was not used. {advice}")
        elif unlink_code is not None:
            await self._unlink(ctx, incoming, link, unlink_code)
        elif answer:
            was_open = await ctx.step("answer", self._answer_approval, link.secret, answer)
            if not was_open:
                await self._say(ctx, NO_OPEN_QUESTION)
        elif model.is_answer_without_code(incoming.text) and await ctx.step("check", self._awaits_answer):
            # As a message, it would withdraw the approval. As an answer, it could come from a forged sender.
            await self._say(ctx, ANSWER_NEEDS_BUTTON if self._provider.has_buttons else ANSWER_NEEDS_CODE)
        elif model.is_reset(incoming.text):
            await self._reset(ctx, incoming)
        elif incoming.text.strip() or incoming.media:
            await self._start_turn(ctx, incoming)

    async def _unlink(self, ctx: Context, incoming: Incoming, link: Link, code: str) -> None:
        """End the link, or ask for a number that a forged sender cannot know, because it cannot read the replies."""
        expected = model.answer_code(link.secret, "unlink", self._provider.answer_code_digits)
        if not hmac.compare_digest(code, expected):
            await self._say(ctx, f"To unlink this address from {ctx.user}, send /unlink {expected}")
            return
        await self._links.unlink(ctx)
        await ctx.commit()
        await ctx.step("confirm", self._confirm_unlinking, incoming)

    async def _confirm_unlinking(self, incoming: Incoming) -> None:
        """Tell the address directly and only once, because the thread no longer reaches it."""
        ctx = current_context()
        message = Outgoing(id=ctx.idempotency_key, address=incoming.address, text=UNLINKED, details=incoming.details)
        try:
            with unknown_errors_as_outages(self._provider):
                await self._provider.send(message)
        except (Outage, PermanentError) as error:
            ctx.log.warning("the message was not delivered: %s", error)

    async def _awaits_answer(self) -> bool:
        """Return whether the thread has an approval that a message would withdraw."""
        page = await current_context().threads.get(self._thread_id)._page(0, 1)
        return not all(each.outlasts_messages for each in page.approvals)

    async def _reset(self, ctx: Context, incoming: Incoming) -> None:
        try:
            await ctx.threads.get(self._thread_id).reset()
        except Refused:  # A resident program keeps its own history, and may know this command.
            await self._start_turn(ctx, incoming)
        else:
            await self._say(ctx, "This is a new conversation.")

    async def _answer_approval(self, secret: str, answer: Answer) -> bool:
        """Answer the open approval that has the answer's code, and return whether there was one."""
        ctx = current_context()
        page = await ctx.threads.get(self._thread_id)._page(0, 1)  # Every page lists all open approvals.
        for approval in page.approvals:
            code = model.answer_code(secret, approval.id, self._provider.answer_code_digits)
            if not hmac.compare_digest(answer.code, code):
                continue
            encoded = new_answer(approval.signal, answer.is_yes, approval.id)
            signal = Signal(id=encoded.id, name=encoded.name, value=encoded.value, sent_unix_ms=0, answers=approval.id)
            with suppress(Refused, TaskFinished, TaskNotFound):  # The approval has just been closed.
                await ctx._runtime.call(SendSignal(approval.turn, signal))
                return True
        return False

    async def _start_turn(self, ctx: Context, incoming: Incoming) -> None:
        downloads = _Downloads()
        if incoming.media:
            downloads = await ctx.step("download", self._download, incoming.media[:ATTACHMENTS_MAX])
        text = "\n".join([incoming.text, *downloads.notes]).strip()
        arguments = message_arguments(self._turn_parameters, text)
        message = {"text": text, "attachments": downloads.attachments}
        try:
            await submit_detached(
                ctx, self._turn_task, arguments, user=ctx.user, thread=self._thread_id, message=message
            )
        except (InvalidRequest, QueueFull, QuotaExceeded) as error:
            # Do not wait for room. The user's answers to approvals would queue behind this message.
            ctx.log.warning("refused a message: %s", error)
            await self._say(ctx, "Sorry, that message was not accepted. Please try again later.")

    async def _download(self, files: list[Media]) -> _Downloads:
        """Copy files from the provider into the user's blobs."""
        ctx = current_context()
        thread = ctx.threads.get(self._thread_id)
        downloads = _Downloads()
        sizes: list[int] = []
        for media in files:
            try:
                with unknown_errors_as_outages(self._provider):
                    content = await self._provider.download(media)
                check_attachment_sizes([*sizes, len(content)])
                attachment = await thread._store(File(content, media.media_type, media.filename))
            except (PermanentError, InvalidRequest) as error:
                ctx.log.warning("left out an attachment: %s", error)
                name = media.filename or media.media_type
                downloads.notes.append(f"[The attached file {name} could not be received]")
            else:
                downloads.attachments.append(attachment)
                sizes.append(len(content))
        return downloads

    async def _say(self, ctx: Context, text: str) -> None:
        await ctx.threads.get(self._thread_id).say(text)
