"""The task `receive`, which acts on a message as its user."""

from __future__ import annotations

import hmac
from contextlib import suppress
from dataclasses import replace

from coordinator.apps.threads.codes import find_code
from coordinator.apps.threads.controls import (
    ANSWER_NEEDS_BUTTON,
    NOTHING_TO_STOP,
    STOPPED,
    awaits_yes_or_no,
    find_control,
    has_open_question,
    is_stop,
    may_be_control,
)
from coordinator.common.model.errors import Refused, TaskFinished, TaskNotFound
from coordinator.fleet.tasks.waits import new_answer
from worker_agent.channels import link_tokens, model, reasons
from worker_agent.channels.common import RECEIVED_KEPT, now_ms, received_key
from worker_agent.channels.inbound import (
    ANSWER_FIRST,
    ANSWER_NEEDS_CODE,
    NEW_CONVERSATION,
    NO_OPEN_QUESTION,
    QUESTION_CLOSED,
    TOKEN_ADVICE,
    TOKEN_MISSING,
    TOKEN_MISSING_SUBJECT,
    UNLINKED,
    UNSUPPORTED,
    WELCOME,
)
from worker_agent.channels.inbound.router import submit_route
from worker_agent.channels.inbound.turns import Turns
from worker_agent.channels.indicator import Indicator
from worker_agent.channels.links import Link, Links
from worker_agent.channels.model import Answer, Command, Incoming
from worker_agent.channels.outbound import send_once
from worker_agent.channels.provider import Provider
from worker_agent.channels.refusals import Refusal, report
from worker_agent.common.answers import find_misfit
from worker_agent.common.protocol.requests import SendSignal, Signal
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.internals import Internals

TOKEN_NOTICE_INTERVAL_S = 3_600
"""The least time between two notices about a missing token. Whoever has mails of the user can cause them."""


class Receiver:
    """Implements the task `receive`, which handles an incoming message as the user that its sender is linked to."""

    def __init__(self, provider: Provider, links: Links, *, turns: Turns, indicator: Indicator) -> None:
        self._provider = provider
        self._links = links
        self._turns = turns
        self._indicator = indicator
        self._thread_id = provider.name
        self._received_key = received_key(provider.name)
        self._token_notice_key = f"channels/token-notice/{provider.name}"

    async def receive(self, ctx: Context, incoming: Incoming, since_ms: int, has_valid_code: bool) -> None:
        """Turn a message into a link, the answer to an approval, a command, or part of a turn."""
        if has_valid_code:
            new_link = await self._links.replace(ctx, incoming.address, since_ms)
            await self._remember(ctx, link_tokens.attach(incoming, new_link.secret))
            advice = f" {TOKEN_ADVICE}" if link_tokens.is_needed(incoming) else ""
            await self._say(ctx, f"This address is now linked to {ctx.user}.{advice}")
            return

        link = await self._links.read(ctx)
        if link is None or link.address != incoming.address or link.since_ms != since_ms:
            # The directory's entry is out of date. While it is there, the address could not be linked again.
            await self._links.release_now(ctx, incoming.address, since_ms)
            if model.find_link_code(incoming.text):
                await submit_route(ctx, self._provider.name, incoming)
            else:
                await report(ctx, self._provider, Refusal(incoming.address, reasons.NOT_LINKED))
            return
        if link_tokens.is_needed(incoming) and not link_tokens.is_proven(incoming, link.secret):
            await self._refuse_without_token(ctx, link)
            return
        incoming = link_tokens.attach(incoming, link.secret)
        # In a step, because a replay could not read the ids that have been trimmed since.
        if await ctx.step("check", self._is_repeated, incoming):
            return
        await self._remember(ctx, incoming)
        await self._act_on(ctx, incoming, link)

    async def _refuse_without_token(self, ctx: Context, link: Link) -> None:
        """Tell the linked address, which has signed the mail. It may be a replay, so it must not reach the thread."""
        await report(ctx, self._provider, Refusal(link.address, reasons.NO_TOKEN))
        unix_ms = await now_ms(ctx)
        if unix_ms < await ctx.state.get(self._token_notice_key, 0) + 1000 * TOKEN_NOTICE_INTERVAL_S:
            return
        await ctx.step("notice", self._send_token, link)
        await ctx.state.put(self._token_notice_key, unix_ms)

    async def _send_token(self, link: Link) -> None:
        details = {"subject": TOKEN_MISSING_SUBJECT} | link_tokens.reply_details(link.secret)
        await send_once(self._provider, link.address, TOKEN_MISSING, details=details)

    async def _is_repeated(self, incoming: Incoming) -> bool:
        received = await current_context().state.tail(self._received_key, RECEIVED_KEPT)
        contents = [each["content"] for each in received if each["id"] == digest(incoming.id)]
        if incoming.is_edit:
            # Telegram also reports a reaction as an edit. Without the original, that could repeat an old request.
            return not contents or contents[-1] == _content_digest(incoming)
        return bool(contents)

    async def _remember(self, ctx: Context, incoming: Incoming) -> None:
        entry = {"id": digest(incoming.id), "content": _content_digest(incoming), "task": ctx.task_id}
        await ctx.state.append(self._received_key, entry)
        await ctx.state.trim(self._received_key, keep=RECEIVED_KEPT)
        await ctx.state.put(self._links.details_key, incoming.details)
        await ctx.commit()  # The task that delivers the reply reads the link and the details.

    async def _act_on(self, ctx: Context, incoming: Incoming, link: Link) -> None:
        """Act on a new message from the linked address."""
        answer = model.find_answer(incoming.text)
        unlink_code = model.find_unlink_code(incoming.text)
        command = model.find_command(incoming.text)
        if incoming.unsupported:
            await self._say(ctx, UNSUPPORTED.format(kind=incoming.unsupported))
        elif model.find_link_code(incoming.text):
            advice = "If you want to change that, send /unlink first."
            await self._say(ctx, f"This address is already linked to {ctx.user}, so the code was not used. {advice}")
        elif unlink_code is not None:
            await self._unlink(ctx, incoming, link, unlink_code)
        elif command:
            await self._obey(ctx, incoming, command)
        elif answer:
            await self._answer(ctx, link, answer)
        # The thread would recognize it as well, but not once it is joined to other messages.
        elif await self._is_control(ctx, incoming):
            await self._answer_control(ctx, incoming)
        # A token may have reached others in a forward. So it is not enough to withdraw an approval, as a turn would.
        elif link_tokens.is_needed(incoming) and await ctx.step("check", self._awaits_answer):
            await self._say(ctx, ANSWER_FIRST)
        elif find_code(incoming.text):  # The owner may take it as an answer, and would drop any message joined to it.
            await self._turns.start_alone(ctx, incoming)
        elif incoming.text.strip() or incoming.media or incoming.shared:
            await self._turns.add(ctx, incoming)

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
        """Tell the address directly, because the thread no longer reaches it."""
        await send_once(self._provider, incoming.address, UNLINKED, details=incoming.details)

    # Commands

    async def _obey(self, ctx: Context, incoming: Incoming, command: Command) -> None:
        if command.name == "start":
            await self._say(ctx, WELCOME)
        elif command.name == "stop":
            await self._stop(ctx, incoming)
        else:
            await self._reset(ctx, incoming, command.rest)

    async def _is_control(self, ctx: Context, incoming: Incoming) -> bool:
        if not may_be_control(incoming.text, has_attachments=bool(incoming.media)):
            return False
        if await self._turns.has_waiting(ctx):  # That message is about to start a turn, and to withdraw any question.
            return is_stop(incoming.text)
        # Journals record these two functions by name.
        if is_stop(incoming.text):
            return await ctx.step("check", self._stops_a_turn, incoming.text)
        return await ctx.step("check", self._awaits_answer)

    async def _stops_a_turn(self, text: str) -> bool:
        status = await Internals(current_context()).thread_status(self._thread_id)
        turn_ids = [each.id for each in status.thread.turns]
        return find_control(text, turn_ids=turn_ids, approvals=status.approvals) == "stop"

    async def _awaits_answer(self) -> bool:
        status = await Internals(current_context()).thread_status(self._thread_id)
        return any(map(awaits_yes_or_no, status.approvals))

    async def _answer_control(self, ctx: Context, incoming: Incoming) -> None:
        if is_stop(incoming.text):
            await self._stop(ctx, incoming)
        else:
            await self._say(ctx, ANSWER_NEEDS_BUTTON if self._provider.has_buttons else ANSWER_NEEDS_CODE)

    async def _stop(self, ctx: Context, incoming: Incoming) -> None:
        dropped = await self._turns.take(ctx)
        turn_count = await ctx.threads.get(self._thread_id).stop()
        if not turn_count and await ctx.step("check", self._has_open_question):
            # Only a control message in the thread drops the question. The thread replies to it.
            await self._turns.start_alone(ctx, replace(incoming, text="/stop", media=[]))
        else:
            await self._say(ctx, STOPPED if turn_count or dropped.messages else NOTHING_TO_STOP)

    async def _has_open_question(self) -> bool:
        status = await Internals(current_context()).thread_status(self._thread_id)
        return has_open_question(status.thread)

    async def _reset(self, ctx: Context, incoming: Incoming, first_text: str) -> None:
        try:
            await ctx.threads.get(self._thread_id).reset()
        except Refused:  # A resident program keeps its own history, and may know this command.
            await self._turns.start_alone(ctx, incoming)
            return
        await self._turns.take(ctx)  # These belong to the old conversation, whose turns are cancelled.
        await self._say(ctx, NEW_CONVERSATION)
        if first_text or incoming.media:
            await self._turns.add(ctx, replace(incoming, text=first_text))

    # Approvals

    async def _answer(self, ctx: Context, link: Link, answer: Answer) -> None:
        await self._turns.flush(ctx)  # An earlier message withdraws the approval, even if it is still waiting here.
        if await ctx.step("answer", self._answer_approval, link.secret, answer):
            await self._indicator.keep_up(ctx, is_shown=False)
        else:
            await self._say(ctx, QUESTION_CLOSED if self._provider.has_buttons else NO_OPEN_QUESTION)

    async def _answer_approval(self, secret: str, answer: Answer) -> bool:
        """Answer the open approval that has the answer's code, and return whether there was one."""
        ctx = current_context()
        status = await Internals(ctx).thread_status(self._thread_id)
        for approval in status.approvals:
            code = model.answer_code(secret, approval.id, self._provider.answer_code_digits)
            if not hmac.compare_digest(answer.code, code) or find_misfit(approval.expects, answer.is_yes):
                continue
            encoded = new_answer(approval.signal, answer.is_yes, approval.id)
            signal = Signal(id=encoded.id, name=encoded.name, value=encoded.value, sent_unix_ms=0, answers=approval.id)
            with suppress(Refused, TaskFinished, TaskNotFound):  # The approval has just been closed.
                await Internals(ctx).runtime.call(SendSignal(approval.turn, signal))
                return True
        return False

    async def _say(self, ctx: Context, text: str) -> None:
        await ctx.threads.get(self._thread_id).say(text, is_notice=True)


def _content_digest(incoming: Incoming) -> str:
    return digest([incoming.text, incoming.shared, [each.size_bytes for each in incoming.media]])
