"""The task `deliver`, which sends what is stored in a channel's thread to the user."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Literal, assert_never

from coordinator.api.records import Attachment, ThreadEvent
from coordinator.apps.threads.calls import File
from coordinator.common.model.errors import Refused
from coordinator.fleet.tasks.notices import OVER_BUDGET, with_renewal
from worker_agent.channels import model
from worker_agent.channels.buttons import Buttons, Question
from worker_agent.channels.fallback import pass_on, pass_on_once
from worker_agent.channels.formatting import sms
from worker_agent.channels.formatting.parsing import is_cheap_to_parse
from worker_agent.channels.formatting.rendering import split_source, to_plain, to_spans
from worker_agent.channels.formatting.styled import Span, Styled, split
from worker_agent.channels.links import Link, Links
from worker_agent.channels.model import Markup, Outgoing
from worker_agent.channels.payments import OverBudget, Overdrafts, paying
from worker_agent.channels.provider import Provider, unknown_errors_as_outages
from worker_agent.common.answers import fitting_words
from worker_agent.errors import Outage, PermanentError
from worker_agent.integrations.common.versions import began_since
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.internals import Internals

OVER_BUDGET_NOTICE = "The usage limit has been reached, so I cannot send more messages here until it renews."


@dataclass(frozen=True)
class _Part:
    """A piece of an event that fits into one message."""

    text: str
    attachment: Attachment | None = None
    approval_id: str = ""
    """Set on the last text of an approval, which says how to answer it."""
    answer_words: list[str] = field(default_factory=list)
    """With `approval_id`: those of "yes" and "no" that the approval takes."""
    spans: list[Span] = field(default_factory=list)
    is_markdown: bool = False
    reference: str = ""


@dataclass(frozen=True)
class _BudgetSpent:
    """The result for a part that was not sent because the budget is spent, with the time at which it renews."""

    renews_unix_ms: int


_Sent = Question | _BudgetSpent | Literal["unpaid", "refused"] | None
"""The result of sending a part. It is a `Question` if the message has buttons."""


def _is_unpaid(sent: _Sent) -> bool:
    return sent == "unpaid" or isinstance(sent, _BudgetSpent)


def _is_reply(event: ThreadEvent) -> bool:
    """Return whether an event answers a message of the user, unlike a reminder or an error."""
    return event.type in ("assistant", "approval") and event.turn_position != event.position


def _text_parts(event: ThreadEvent, markup: Markup, chars_max: int) -> list[_Part]:
    text = model.text_of(event)
    # An approval must show exactly what it is for. As Markdown, it could hide an address behind a link's label.
    # So could a stranger whom a notice quotes.
    is_markdown = event.is_markdown if event.is_notice else event.type == "assistant"
    if not is_markdown or not is_cheap_to_parse(text):
        # The parts of an SMS can arrive out of order, and the user must see all of what they agree to.
        chars_preferred = sms.PART_CHARS if markup == "sms" and event.type != "approval" else 0
        return [_Part(each.text) for each in split(Styled(text), chars_max, chars_preferred=chars_preferred)]
    match markup:
        case "markdown":
            return [_Part(each, is_markdown=True) for each in split_source(text, chars_max)]
        case "spans":
            return [_Part(each.text, spans=each.spans) for each in split(to_spans(text), chars_max)]
        case "plain":
            return [_Part(each.text) for each in split(to_plain(text), chars_max)]
        case "sms":
            simple = sms.simplify(to_plain(text))
            return [_Part(each.text) for each in split(simple, chars_max, chars_preferred=sms.PART_CHARS)]
        case _:
            assert_never(markup)


def _parts_of(ctx: Context, event: ThreadEvent, provider: Provider) -> list[_Part]:
    if not began_since(ctx, cluster_version=3):  # Its journal has long parts without references.
        return _divide(event, provider, "plain" if provider.markup == "sms" else provider.markup)
    reference = model.reference_of(event)
    return [replace(part, reference=reference) for part in _divide(event, provider, provider.markup)]


def _divide(event: ThreadEvent, provider: Provider, markup: Markup) -> list[_Part]:
    parts = _text_parts(event, markup, provider.text_chars_max - model.ANSWER_CHARS_MAX)
    words = fitting_words(event.expects)
    if event.type == "approval" and not event.takes_code and words:
        parts[-1] = replace(parts[-1], approval_id=event.id, answer_words=words)
    for attachment in event.attachments:
        name = attachment.filename or attachment.media_type
        parts.append(_Part(f"[File {name}]", attachment))
    return parts


async def _pay_and_send(provider: Provider, message: Outgoing, *, may_overdraw: bool = False) -> str | None:
    """Return the message's id at the provider. Raises OverBudget, or else PermanentError or Outage."""
    with unknown_errors_as_outages(provider):
        async with paying(provider.name, provider.cost_usd(message), may_overdraw=may_overdraw):
            return await provider.send(message)


async def send_once(provider: Provider, address: str, text: str, *, details: dict[str, str]) -> None:
    """In a step, send a text to an address that is not linked. If that fails, it is not tried again."""
    ctx = current_context()
    try:
        await _pay_and_send(provider, Outgoing(id=ctx.idempotency_key, address=address, text=text, details=details))
    except (Outage, PermanentError) as error:
        ctx.log.warning("the message was not delivered: %s", error)


class Deliverer:
    """Implements the task `deliver`, which sends a thread's event to the user's linked address.

    Each part of an event is sent in a step of its own, so a retry repeats at most one message.
    """

    def __init__(self, provider: Provider, links: Links, *, over_budget_text: str) -> None:
        self._over_budget_text = over_budget_text
        self._provider = provider
        self._links = links
        self._buttons = Buttons(provider)
        self._overdrafts = Overdrafts(provider.name)
        self._thread_id = provider.name

    async def deliver(self, ctx: Context, position: int, event_id: str, notice: str = "") -> None:
        """Send one event of the user's thread to the linked address, or else the notice of the turn with that id."""
        await self._buttons.remove_closed(ctx)
        event = ThreadEvent(type="waiting", text=notice) if notice else await self._read(ctx, position, event_id)
        if event is None or event.type == "answer":  # An answer only closes its question.
            return
        details = await ctx.state.get(self._links.details_key, {})
        if await self._send_parts(ctx, event, details):
            return
        if began_since(ctx, cluster_version=3):
            await pass_on_once(ctx, self._thread_id, event)
        else:  # No report names its event, so nothing else passes that on.
            await pass_on(ctx, self._thread_id, event)

    async def _send_parts(self, ctx: Context, event: ThreadEvent, details: dict[str, str]) -> bool:
        """Send an event. Return False if the provider or the budget has refused any of it."""
        is_complete = True
        for part in _parts_of(ctx, event, self._provider):
            send = self._send_if_free if event.error_code == OVER_BUDGET else self._send
            sent = await ctx.step("send", send, part, details)
            if _is_unpaid(sent) and _is_reply(event) and await self._overdrafts.allows_reply(ctx, event.turn):
                sent = await ctx.step("overdraw", self._overdraw, part, details)
            if _is_unpaid(sent):
                # It is not kept for later, because a backlog would spend the next budget. The thread still has it.
                if await self._overdrafts.allows_notice(ctx):
                    await ctx.step("notice", self._overdraw, _Part(self._notice(event, sent)), details)
                return False
            if sent == "refused":
                is_complete = False
            if isinstance(sent, Question):
                await self._buttons.add(ctx, sent)
        return is_complete

    def _notice(self, event: ThreadEvent, sent: _Sent) -> str:
        """Return the day's only notice. The app's own text is preferred, because it may say what the user can do."""
        if event.error_code == OVER_BUDGET:
            return event.text
        if self._over_budget_text and isinstance(sent, _BudgetSpent):
            return with_renewal(self._over_budget_text, sent.renews_unix_ms)
        return OVER_BUDGET_NOTICE

    async def _read(self, ctx: Context, position: int, event_id: str) -> ThreadEvent | None:
        """Return a stored event, unless it must no longer be sent."""
        events = await ctx.threads.get(self._thread_id).events(before=position + 1, limit=1, include_superseded=True)
        if not events or events[0].id != event_id:
            return None  # The thread has been deleted.
        if events[0].type == "approval" and not await ctx.step("check", self._is_open, event_id):
            return None  # A message that crossed it has withdrawn it, or it was answered elsewhere.
        return events[0]

    async def _is_open(self, approval_id: str) -> bool:
        status = await Internals(current_context()).thread_status(self._thread_id)
        return any(each.id == approval_id for each in status.approvals)

    async def _send(self, part: _Part, details: dict[str, str]) -> _Sent:
        return await self._send_paying(part, details, "within budget")

    async def _overdraw(self, part: _Part, details: dict[str, str]) -> _Sent:
        return await self._send_paying(part, details, "anyway")

    async def _send_if_free(self, part: _Part, details: dict[str, str]) -> _Sent:
        """Send a part only if it costs nothing.

        This is for over-budget errors, which a user can cause without limit.
        """
        return await self._send_paying(part, details, "never")

    async def _send_paying(
        self, part: _Part, details: dict[str, str], pays: Literal["within budget", "anyway", "never"]
    ) -> _Sent:
        ctx = current_context()
        link = await self._links.read_fresh(ctx)  # The user may have unlinked during an outage.
        if link is None:
            return None
        try:
            message = replace(await self._compose(ctx, part, link), details=details)
            if pays == "never" and self._provider.cost_usd(message):
                return "unpaid"
            message_id = await _pay_and_send(self._provider, message, may_overdraw=pays == "anyway")
        except OverBudget as error:
            ctx.log.warning("the budget cannot pay for the message: %s", error)
            return _BudgetSpent(error.renews_unix_ms) if error.renews_unix_ms else "unpaid"
        except (PermanentError, Refused) as error:
            # The task still succeeds, because dead letters would use up the user's room for tasks.
            ctx.log.warning("the message was not delivered: %s", error)
            return "refused"
        if message_id and part.approval_id and self._provider.has_buttons:
            return Question(approval_id=part.approval_id, address=link.address, message_id=message_id)
        return None

    async def _compose(self, ctx: Context, part: _Part, link: Link) -> Outgoing:
        message = Outgoing(
            id=ctx.idempotency_key,
            address=link.address,
            text=part.text,
            spans=part.spans,
            is_markdown=part.is_markdown,
            reference=part.reference,
        )
        if part.attachment is not None:
            content = await ctx.threads.get(self._thread_id).download(part.attachment)
            return replace(message, file=File(content, part.attachment.media_type, part.attachment.filename))
        if part.approval_id:
            code = model.answer_code(link.secret, part.approval_id, self._provider.answer_code_digits)
            answers = {word.title(): f"{word} {code}" for word in part.answer_words}
            replies = " or ".join(f"{word.upper()} {code}" for word in part.answer_words)
            hint = "" if self._provider.has_buttons else f"\n\nReply {replies}"
            return replace(message, text=part.text + hint, answers=answers)
        return message
