"""The task `deliver`, which sends what is stored in a channel's thread to the user."""

from __future__ import annotations

from dataclasses import dataclass, replace

from coordinator.api.records import Attachment, ThreadEvent
from coordinator.common.model.errors import Refused
from coordinator.features.threads.calls import File
from worker_agent.channels import model
from worker_agent.channels.links import Link, Links
from worker_agent.channels.model import Outgoing
from worker_agent.channels.provider import Provider, unknown_errors_as_outages
from worker_agent.errors import PermanentError
from worker_agent.sdk.context import Context, current_context


@dataclass(frozen=True)
class _Part:
    """A piece of an event that fits into one message."""

    text: str
    attachment: Attachment | None = None
    approval_id: str = ""
    """Set on the last text of an approval, which says how to answer it."""


def _parts_of(event: ThreadEvent, text_chars_max: int) -> list[_Part]:
    texts = model.split(model.text_of(event), text_chars_max - model.ANSWER_CHARS_MAX)
    parts = [_Part(text) for text in texts]
    if event.type == "approval":
        parts[-1] = replace(parts[-1], approval_id=event.id)
    for attachment in event.attachments:
        name = attachment.filename or attachment.media_type
        parts.append(_Part(f"[File {name}]", attachment))
    return parts


class Deliverer:
    """Each part of an event is sent in a step of its own, so a retry repeats at most one message."""

    def __init__(self, provider: Provider, links: Links) -> None:
        self._provider = provider
        self._links = links
        self._thread_id = provider.name

    async def deliver(self, ctx: Context, position: int, event_id: str, notice: str = "") -> None:
        """Send one event of the user's thread to the linked address, or else the notice of the turn with that id."""
        event = ThreadEvent(type="waiting", text=notice) if notice else await self._read(ctx, position, event_id)
        if event is None:
            return
        details = await ctx.state.get(self._links.details_key, {})
        for part in _parts_of(event, self._provider.text_chars_max):
            await ctx.step("send", self._send, part, details)

    async def _read(self, ctx: Context, position: int, event_id: str) -> ThreadEvent | None:
        """Return a stored event, unless it must no longer be sent."""
        events = await ctx.threads.get(self._thread_id).events(before=position + 1, limit=1)
        if not events or events[0].id != event_id:
            return None  # The thread has been deleted.
        if events[0].type == "approval" and not await ctx.step("check", self._is_open, event_id):
            return None  # A message that crossed it has withdrawn it, or it was answered elsewhere.
        return events[0]

    async def _is_open(self, approval_id: str) -> bool:
        page = await current_context().threads.get(self._thread_id)._page(0, 1)
        return any(each.id == approval_id for each in page.approvals)

    async def _send(self, part: _Part, details: dict[str, str]) -> None:
        ctx = current_context()
        link = await self._links.read_fresh(ctx)  # The user may have unlinked during an outage.
        if link is None:
            return
        try:
            message = await self._compose(ctx, part, link)
            with unknown_errors_as_outages(self._provider):
                await self._provider.send(replace(message, details=details))
        except (PermanentError, Refused) as error:
            # The task still succeeds, because dead letters would use up the user's room for tasks.
            ctx.log.warning("the message was not delivered: %s", error)

    async def _compose(self, ctx: Context, part: _Part, link: Link) -> Outgoing:
        message = Outgoing(id=ctx.idempotency_key, address=link.address, text=part.text)
        if part.attachment is not None:
            content = await ctx.threads.get(self._thread_id).download(part.attachment)
            return replace(message, file=File(content, part.attachment.media_type, part.attachment.filename))
        if part.approval_id:
            code = model.answer_code(link.secret, part.approval_id, self._provider.answer_code_digits)
            hint = "" if self._provider.has_buttons else f"\n\nReply YES {code} or NO {code}"
            return replace(message, text=part.text + hint, answers={"Yes": f"yes {code}", "No": f"no {code}"})
        return message
