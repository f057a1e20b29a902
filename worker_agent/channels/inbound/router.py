"""The task `route`, which finds a message's user, and `greet`, which tells a stranger what to do."""

from __future__ import annotations

import time
from contextlib import suppress

from coordinator.apps.threads.model import CHANNEL_DEADLINE_S, channel_task
from coordinator.common.model.errors import QueueFull, QuotaExceeded, UserErased, UserSuspended
from coordinator.common.model.keys import STRANGERS_USER
from worker_agent.channels import model, reasons
from worker_agent.channels.common import now_ms, raise_outage_if_pool_is_full, submit_detached
from worker_agent.channels.directory import Directory, Entry, directory_user
from worker_agent.channels.inbound import NOT_LINKED
from worker_agent.channels.inbound.greetings import Greetings
from worker_agent.channels.links import CODE_TTL_S
from worker_agent.channels.model import Incoming
from worker_agent.channels.outbound import send_once
from worker_agent.channels.payments import pay
from worker_agent.channels.provider import Provider
from worker_agent.channels.refusals import Refusal, report
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.steps import Step

CODES_MAX = 3
"""How many link codes are looked up in one batch from an unlinked sender, counted from the last. Each takes a task."""


class Router:
    """The task `route`. It runs as the directory user of the sender's address, so it can read that entry itself."""

    def __init__(self, provider: Provider, directory: Directory) -> None:
        self._provider = provider
        self._channel = provider.name
        self._directory = directory
        self._greetings = Greetings()

    async def route(self, ctx: Context, incoming: Incoming, later: list[Incoming] | None = None) -> None:
        """Pass on a message, and any later ones of its sender. The cluster pays, because a sender can be forged."""
        messages = [incoming, *(later or [])]
        await self._route(ctx, incoming.address, messages)
        cost_usd = sum(map(self._provider.cost_usd, messages))
        if cost_usd:
            await ctx.step("pay", pay, self._channel, cost_usd, may_overdraw=True)  # It has been billed already.

    async def _route(self, ctx: Context, address: str, messages: list[Incoming]) -> None:
        """Pass each message to the user that its sender is linked to, or else to the one that its code is for.

        A code from a linked address stays unused. Otherwise whoever got a person to open their own link would read that
        person's next messages.
        """
        address_key = self._directory.state_key(address)
        stored = await ctx.state.get(address_key)
        linked = Entry(**stored) if stored else None
        with_code = [index for index, each in enumerate(messages) if model.find_link_code(each.text)]
        needs_greeting = False
        for index, incoming in enumerate(messages):
            if linked:
                try:
                    await self._pass_on(ctx, incoming, linked, index=index, has_valid_code=False)
                    continue
                except UserErased:
                    await ctx.state.delete(address_key)
                    linked = None

            entry = await self._redeem_code(ctx, incoming.text) if index in with_code[-CODES_MAX:] else None
            if entry is None:
                needs_greeting |= _wants_to_start(incoming.text)
                reason = reasons.BAD_LINK_CODE if index in with_code else reasons.NOT_LINKED
                await report(ctx, self._provider, Refusal(address, reason))
                continue  # A stranger's message is not kept.
            with suppress(UserErased):
                if await self._pass_on(ctx, incoming, entry, index=index, has_valid_code=True):
                    await ctx.state.put(address_key, entry)
                    linked = entry
        if needs_greeting and not linked and self._provider.answers_strangers:
            await ctx.step("greet", self._greet_later, address)

    async def greet(self, ctx: Context, address: str) -> None:
        """Tell a stranger how to get a link. It is a task of its own, so that no user's message waits for it."""

        async def send() -> None:
            await send_once(self._provider, address, NOT_LINKED, details={})

        await ctx.step(Step("send", inputs=[address]), send)

    async def _greet_later(self, address: str) -> None:
        if self._greetings.take(address, time.monotonic()):
            # All greetings are serial tasks of one user, so they are sent one at a time.
            with suppress(QueueFull, QuotaExceeded):
                await submit_detached(
                    current_context(), channel_task(self._channel, "greet"), {"address": address}, user=STRANGERS_USER
                )

    async def _redeem_code(self, ctx: Context, text: str) -> Entry | None:
        """Use up the link code in a message. Return its entry, or None if it has no valid code."""
        code = model.find_link_code(text)
        entry = await self._directory.take(ctx, code)
        if entry is None:
            return None
        # The task that deletes an expired code may be late.
        is_expired = await now_ms(ctx) > entry.since_ms + 1000 * CODE_TTL_S
        return None if is_expired else entry

    async def _pass_on(
        self, ctx: Context, incoming: Incoming, entry: Entry, *, index: int, has_valid_code: bool
    ) -> bool:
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
                key=str(index) if index else "",
            )
        except (UserSuspended, QuotaExceeded, QueueFull) as error:
            raise_outage_if_pool_is_full(error)
            ctx.log.warning("refused a message: %s", error)
            await report(ctx, self._provider, Refusal(incoming.address, reasons.USER_REFUSED))
            return False
        return True


def _wants_to_start(text: str) -> bool:
    command = model.find_command(text)
    return (command is not None and command.name == "start") or bool(model.find_link_code(text))


async def submit_route(ctx: Context, channel: str, incoming: Incoming) -> None:
    """Hand a message to the task `route`."""
    route = channel_task(channel, "route")
    user = directory_user(incoming.address)
    await ctx.submit(route, {"incoming": incoming}, user=user, deadline_s=CHANNEL_DEADLINE_S, detached=True)
