"""The tasks of a channel. README.md shows how a message passes through them."""

from __future__ import annotations

import hmac
import json
import re
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from coordinator.api.records import Attachment
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_UNSPECIFIED, TaskTraits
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
from coordinator.common.model.keys import key_hash
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX
from coordinator.features.blobs.transfer import store_value
from coordinator.features.tasks.payloads import to_json
from coordinator.features.tasks.waits import new_signal
from coordinator.features.threads.calls import File
from coordinator.features.threads.model import (
    ATTACHMENTS_MAX,
    CHANNEL_DEADLINE_S,
    channel_task,
    check_attachment_sizes,
    message_arguments,
)
from worker_agent.channels import model
from worker_agent.channels.model import Incoming, Outgoing
from worker_agent.errors import Outage, PermanentError, UserFacingError
from worker_agent.runtime.replay.identity import digest
from worker_agent.runtime.requests import ReadState, SendSignal, Signal, Submission
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.sdk.app import App
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.threads import Thread

if TYPE_CHECKING:
    from worker_agent.channels.base import Channel

T = TypeVar("T")
ChannelLink = tuple[str, int]
"""A value of the directory: a user, and when they asked for the link, in Unix milliseconds."""

POOL = "channels"
LINKS = "channels/links/"
RECEIVED_KEPT = 200
CODE_TTL_S = 600
DIRECTORY_USERS = 64


def directory_user(key: str) -> str:
    """Return the user whose state has the directory's entry for an address or a code."""
    return f"channels.directory.{key_hash(key) % DIRECTORY_USERS}"


async def linked_threads(ctx: Context) -> list[Thread]:
    """Return the thread of each channel that the task's user has linked. What is said in one is sent to the user.

    Args:
        ctx: The task's context.
    """
    return [ctx.threads.get(key.removeprefix(LINKS)) for key in await ctx.state.keys(LINKS)]


def register_task(app: App, function: Callable[..., Any], *, channel: str, action: str) -> None:
    """Register a function as the task `channels.CHANNEL.ACTION`, with the traits that README.md explains."""
    name = channel_task(channel, action)
    # With cross_user, a user's token reaches only those that it lists by name.
    app.task(function, name=name, pool=POOL, serial=True, cross_user=True, attempts_max=20)
    traits = TaskTraits(
        has_own_line=True,
        outlasts_outages=True,
        is_refused_while_suspended=action == "receive",
        delivers_thread=channel if action == "deliver" else "",
    )
    app.handlers[name].definition.traits.CopyFrom(traits)


class ChannelTasks:
    """Registers its public methods as the tasks `channels.NAME.METHOD`."""

    def __init__(self, channel: Channel, app: App, task: str) -> None:
        if not re.fullmatch(r"[a-z][a-z0-9-]{0,31}", channel.name):
            raise ValueError(f"invalid channel name {channel.name!r}; use up to 32 lower-case letters, digits and -")
        self._channel, self._name, self._task = channel, channel.name, task
        self._parameters = app.handlers[task].parameters
        self._link_key = LINKS + channel.name
        self._received_key, self._details_key = f"channels/received/{channel.name}", f"channels/details/{channel.name}"
        for action in ("link", "address", "unlink", "directory", "route", "receive", "deliver"):
            register_task(app, getattr(self, action), channel=self._name, action=action)

    # Links

    async def link(self, ctx: Context) -> dict[str, str]:
        """Return a code that links the address which sends it to the user. It works once, for ten minutes."""
        code = "link-" + await ctx.step("code", secrets.token_hex, 10)

        async def invite() -> str:
            try:
                return await self._ask_provider(self._channel.invite(code))
            except (Outage, PermanentError) as error:  # Somebody is waiting for the code.
                raise UserFacingError(str(error), "channel_unavailable") from None

        instructions = await ctx.step("invite", invite)
        entry = ctx.user, round(1000 * (await ctx.now()).timestamp())
        await ctx.result(await self._ask_directory(ctx, code, put=entry))
        await self._ask_directory(ctx, code, delay_s=CODE_TTL_S)
        return {"code": code, "instructions": instructions}

    async def address(self, ctx: Context) -> str | None:
        """Return the user's linked address, if any."""
        return (await ctx.state.get(self._link_key, {})).get("address")  # type: ignore[no-any-return]

    async def unlink(self, ctx: Context, since_ms: int = 0) -> None:
        """Unlink the user's address. The thread stays."""
        if (link := await ctx.state.get(self._link_key)) and since_ms in (0, link["since_ms"]):
            await ctx.state.delete(self._link_key)
            await ctx.state.delete(self._details_key)
            await self._drop_address(ctx, link)

    async def directory(
        self, ctx: Context, key: str, put: ChannelLink | None = None, only: ChannelLink | None = None
    ) -> Any:
        """Replace or delete an entry of the directory, unless it differs from `only`. Return the old one."""
        old = await ctx.state.get(key)
        if put:
            await ctx.state.put(key, put)
        elif old and only in (None, tuple(old)):
            await ctx.state.delete(key)
        return old

    def _key(self, text: str) -> str:
        return f"{self._name}/{digest(text)}"

    async def _ask_directory(self, ctx: Context, text: str, delay_s: float = 0, **arguments: Any) -> str:
        name, arguments = channel_task(self._name, "directory"), {"key": self._key(text), **arguments}
        return await ctx.submit(name, arguments, user=directory_user(text), delay_s=delay_s, detached=True)

    async def _drop_address(self, ctx: Context, link: dict[str, Any]) -> None:
        # With a delay, it commits together with the change of the link.
        await self._ask_directory(ctx, link["address"], delay_s=0.001, only=(ctx.user, link["since_ms"]))

    # From the user

    async def route(self, ctx: Context, incoming: Incoming) -> None:
        """Pass a message to the user that its sender is linked to, or that its code is for."""
        key, new = self._key(incoming.address), None
        if code := model.LINK_CODE.match(incoming.text):
            new = await ctx.result(await self._ask_directory(ctx, code[1].lower()))
            if new and 1000 * (await ctx.now()).timestamp() > new[1] + 1000 * CODE_TTL_S:
                new = None
        old = await ctx.state.get(key)
        if not (entry := new or old):
            return
        try:
            await self._submit_for(ctx, entry, "receive", incoming=incoming, since_ms=entry[1], links=bool(new))
        except UserErased:
            if not new:
                await ctx.state.delete(key)
        except (UserSuspended, QuotaExceeded, QueueFull) as error:
            if isinstance(error, QueueFull) and not error.is_user_limit:
                raise Outage(str(error)) from None
            ctx.log.warning("refused a message: %s", error)  # Waiting would hold up other users.
        else:
            if new:
                await ctx.state.put(key, new)
            if new and old and old[0] != new[0]:
                with suppress(UserErased):
                    await self._submit_for(ctx, old, "unlink", since_ms=old[1])

    async def _submit_for(self, ctx: Context, entry: ChannelLink, action: str, **arguments: Any) -> None:
        """Submit a task of the channel for an entry's user. Raises UserErased if the entry predates an erasure."""
        await _submit(ctx, channel_task(self._name, action), arguments, *entry, deadline_s=CHANNEL_DEADLINE_S)

    async def receive(self, ctx: Context, incoming: Incoming, since_ms: int, links: bool) -> None:
        """Turn a message into a link, the answer to an approval, or a turn."""
        thread, link, mark = ctx.threads.get(self._name), await ctx.state.get(self._link_key), digest(incoming.id)
        is_same = link and link["address"] == incoming.address

        async def is_new() -> bool:  # In a step, because a replay could not read what has been trimmed since.
            return mark not in await ctx.state.tail(self._received_key, RECEIVED_KEPT)

        if links:
            if link and not is_same:
                await self._drop_address(ctx, link)
            link = {"address": incoming.address, "since_ms": since_ms, "secret": (await ctx.uuid()).hex}
            await ctx.state.put(self._link_key, link)
        elif not (is_same and link["since_ms"] == since_ms and await ctx.step("check", is_new)):
            return
        await ctx.state.append(self._received_key, mark)
        await ctx.state.trim(self._received_key, keep=RECEIVED_KEPT)
        await ctx.state.put(self._details_key, incoming.details)
        await ctx.commit()  # The reply needs the link and the details.
        if links:
            await thread.say(f"This address is now linked to {ctx.user}.")
        elif model.LINK_CODE.match(incoming.text):
            await thread.say("That code is wrong, used or expired.")
        elif answer := model.ANSWER.match(incoming.text):
            if not await ctx.step("answer", self._answer, link["secret"], answer[2], answer[1].lower() == "yes"):
                await thread.say("No open question has that code.")
        elif incoming.text.strip() or incoming.media:
            await self._post(ctx, thread, incoming)

    async def _answer(self, secret: str, code: str, value: bool) -> bool:
        """Answer the open approval that has a code, and return whether there was one."""
        ctx = current_context()
        for each in (await ctx.threads.get(self._name)._page(0, 1)).approvals:
            if hmac.compare_digest(code, model.answer_code(secret, each.id, self._channel.answer_code_digits)):
                sent = new_signal(each.signal, value, each.id)
                with suppress(Refused, TaskFinished, TaskNotFound):
                    await ctx._runtime.call(
                        SendSignal(each.turn, Signal(sent.id, sent.name, sent.value, 0, "", each.id))
                    )
                    return True
        return False

    async def _post(self, ctx: Context, thread: Thread, incoming: Incoming) -> None:
        async def download() -> tuple[list[dict[str, str]], list[str]]:
            stored, notes, sizes = [], [], list[int]()
            for each in incoming.media[:ATTACHMENTS_MAX]:
                try:
                    content = await self._ask_provider(self._channel.download(each))
                    check_attachment_sizes([*sizes, len(content)])
                    stored.append(await thread._store(File(content, each.media_type, each.filename)))
                    sizes.append(len(content))
                except (PermanentError, InvalidRequest) as error:
                    ctx.log.warning("left out an attachment: %s", error)
                    notes.append(f"[The attached file {each.filename or each.media_type} could not be received]")
            return stored, notes

        attachments, notes = await ctx.step("download", download) if incoming.media else ([], [])
        text = "\n".join([incoming.text, *notes]).strip()
        given = message_arguments(self._parameters, text)
        message = {"text": text, "attachments": attachments}
        try:
            await _submit(ctx, self._task, given, ctx.user, thread=thread.id, message=message)
        except (InvalidRequest, QueueFull, QuotaExceeded) as error:  # Waiting would hold up the user's answers.
            ctx.log.warning("refused a message: %s", error)
            await thread.say("Sorry, that message was not accepted. Please try again later.")

    # To the user

    async def deliver(self, ctx: Context, position: int, event_id: str) -> None:
        """Send one event of the user's thread to the linked address."""
        thread, channel = ctx.threads.get(self._name), self._channel
        events = await thread.events(before=position + 1, limit=1)
        if not events or (event := events[0]).id != event_id:  # The thread has been deleted.
            return
        texts = model.split(model.text_of(event), channel.text_chars_max - model.ANSWER_CHARS_MAX)
        details = await ctx.state.get(self._details_key, {})

        async def send(index: int, part: str | Attachment) -> None:
            # Not from the journal, because the user may unlink during an outage.
            stored = await ctx._runtime.call(ReadState(self._link_key, is_fresh=True))
            if not (link := json.loads(stored or "{}")):
                return
            text, answers = part if isinstance(part, str) else f"[File {part.filename or part.media_type}]", {}
            if event.type == "approval" and index == len(texts) - 1:
                code = model.answer_code(link["secret"], event.id, channel.answer_code_digits)
                answers = {"Yes": f"yes {code}", "No": f"no {code}"}
                text += "" if channel.has_buttons else f"\n\nReply YES {code} or NO {code}"
            try:
                file = None
                if isinstance(part, Attachment):
                    file = File(await thread.download(part), part.media_type, part.filename)
                message = Outgoing(ctx.idempotency_key, link["address"], text, file, answers, details)
                await self._ask_provider(channel.send(message))
            except (PermanentError, Refused) as error:  # Dead letters would use up the user's room for tasks.
                ctx.log.warning("the message was not delivered: %s", error)

        parts: list[str | Attachment] = [*texts, *event.attachments]
        for index, part in enumerate(parts):
            await ctx.step("send", send, index, part)

    async def _ask_provider(self, call: Awaitable[T]) -> T:
        try:
            return await call
        except (PermanentError, Outage):
            raise
        except Exception as error:  # Its text may have a URL with a token.
            raise Outage(f"channel {self._name} has raised {type(error).__name__}") from None


async def _submit(
    ctx: Context, name: str, arguments: dict[str, Any], user: str, since_ms: int | None = None, **options: Any
) -> None:
    """Submit a detached child once, with the options that `ctx.submit` does not have."""
    text = await store_value(
        TaskBlobs(ctx._runtime, user, False, since_ms), to_json(arguments), PAYLOAD_INLINE_BYTES_MAX
    )
    child = Submission(name, text, user, TASK_PRIORITY_UNSPECIFIED, 0, 0, 0, digest([name, user]), {}, since_ms, True)
    await ctx._submitter.submit(replace(child, **options))
