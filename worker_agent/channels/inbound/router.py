"""The task `route`, which finds a message's user, and `greet`, which tells a stranger what to do."""

from __future__ import annotations

from contextlib import suppress

from coordinator.common.model.errors import QueueFull, QuotaExceeded, UserErased, UserSuspended
from coordinator.features.threads.model import CHANNEL_DEADLINE_S, channel_task
from worker_agent.channels import model
from worker_agent.channels.common import now_ms, raise_outage_if_pool_is_full, submit_detached
from worker_agent.channels.directory import Directory, Entry, directory_user
from worker_agent.channels.inbound import NOT_LINKED
from worker_agent.channels.links import CODE_TTL_S
from worker_agent.channels.model import Incoming
from worker_agent.channels.outbound import send_once
from worker_agent.channels.payments import pay
from worker_agent.channels.provider import Provider
from worker_agent.sdk.context import Context
from worker_agent.sdk.steps import Step


class Router:
    """The task `route`. It runs as the directory user of the sender's address, so it can read that entry itself."""

    def __init__(self, provider: Provider, directory: Directory) -> None:
        self._provider = provider
        self._channel = provider.name
        self._directory = directory

    async def route(self, ctx: Context, incoming: Incoming) -> None:
        """Pass a message on, and charge the cluster for it. The user does not pay, because a sender can be forged."""
        await self._route(ctx, incoming)
        cost_usd = self._provider.cost_usd(incoming)
        if cost_usd:
            await ctx.step("pay", pay, self._channel, cost_usd, may_overdraw=True)  # It has been billed already.

    async def _route(self, ctx: Context, incoming: Incoming) -> None:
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
            await self._greet_later(ctx, incoming)
            return  # A stranger leaves no state.
        with suppress(UserErased):
            if await self._pass_on(ctx, incoming, entry, has_valid_code=True):
                await ctx.state.put(address_key, entry)

    async def greet(self, ctx: Context, address: str) -> None:
        """Tell a stranger how to get a link. It is a task of its own, so that no user's message waits for it."""

        async def send() -> None:
            await send_once(self._provider, address, NOT_LINKED, details={})

        await ctx.step(Step("send", inputs=[address]), send)

    async def _greet_later(self, ctx: Context, incoming: Incoming) -> None:
        command = model.find_command(incoming.text)
        wants_to_start = (command and command.name == "start") or model.find_link_code(incoming.text)
        if wants_to_start and self._provider.answers_strangers:
            with suppress(QueueFull, QuotaExceeded):
                await ctx.submit(channel_task(self._channel, "greet"), {"address": incoming.address}, detached=True)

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
