"""The task `typing`, which keeps a channel's typing indicator up while a turn works.

Nobody has to stop it: it asks the thread before each renewal, and the indicator lapses by itself.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from enum import Enum

from coordinator.apps.threads.model import channel_task
from coordinator.common.model.errors import QueueFull, QuotaExceeded
from worker_agent.channels.links import Links
from worker_agent.channels.provider import Provider, unknown_errors_as_outages
from worker_agent.errors import Outage, PermanentError
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.internals import Internals

TIMEOUT_S = 2
RENEWALS_MAX = 225
"""The most times that one task renews the indicator: 15 minutes on Telegram. Each is a step in its journal."""
PAUSES_MAX = 5
"""How many consecutive checks may find the turn paused before `typing` ends. It is then unlikely to resume soon."""


class _Activity(Enum):
    WORKING = "working"
    PAUSED = "paused"
    """A turn waits for a time, a signal or a provider."""
    IDLE = "idle"
    """Every turn has ended, or waits for the user."""


class Indicator:
    """One channel's typing indicator. If the channel has none, the methods do nothing."""

    def __init__(self, provider: Provider, links: Links) -> None:
        self._provider = provider
        self._links = links
        self._keeper_key = f"channels/typing/{provider.name}"
        """The state key for the id of the user's latest `typing` task. Earlier tasks end when they see another id."""

    async def show(self, ctx: Context) -> None:
        """Show the typing indicator once, without renewing it."""
        if self._provider.typing_renewal_s:
            await ctx.step("typing", self._send)

    async def keep_up(self, ctx: Context, *, is_shown: bool) -> None:
        """Start the task `typing`, with the caller's next commit."""
        renewal_s = self._provider.typing_renewal_s
        if not renewal_s:
            return
        # Never at once: an indicator that crosses a quick reply would stay for seconds after it.
        delay_s = renewal_s / 2 if is_shown else renewal_s / 8
        with suppress(QueueFull, QuotaExceeded):
            await ctx.submit(channel_task(self._provider.name, "typing"), delay_s=delay_s, detached=True)

    async def typing(self, ctx: Context) -> None:
        """Renew the indicator until the thread is idle."""
        pauses = 0
        for renewal in range(RENEWALS_MAX):
            activity = await ctx.step("renew", self._renew)
            pauses = pauses + 1 if activity is _Activity.PAUSED else 0
            if activity is _Activity.IDLE or pauses == PAUSES_MAX:
                break
            if renewal == 0:
                await ctx.state.put(self._keeper_key, ctx.task_id)
            await ctx.sleep(self._provider.typing_renewal_s)
            if await ctx.state.get(self._keeper_key) != ctx.task_id:
                return

    async def _renew(self) -> _Activity:
        status = await Internals(current_context()).thread_status(self._provider.name)
        turns = status.thread.turns
        if any(each.is_working for each in turns):
            await self._send()
            return _Activity.WORKING
        return _Activity.IDLE if all(each.needs_answer for each in turns) else _Activity.PAUSED

    async def _send(self) -> None:
        ctx = current_context()
        link = await self._links.read_fresh(ctx)
        if link is None:
            return
        try:
            with unknown_errors_as_outages(self._provider):
                await asyncio.wait_for(self._provider.show_typing(link.address), TIMEOUT_S)
        except (Outage, PermanentError) as error:  # A late indicator is of no use, so it is not tried again.
            ctx.log.info("the typing indicator was not shown: %s", error)
