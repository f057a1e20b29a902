"""Charge messages and phone minutes to the budgets of a task's user and of the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from coordinator.common.model.errors import QuotaTooSmall
from coordinator.common.model.usage import Usage
from worker_agent.common.protocol.requests import ReserveOutcome, ReserveTokens, Runtime, SettleTokens
from worker_agent.errors import Outage, PermanentError, Throttled
from worker_agent.runtime.metering.reservations import POLL_S_MIN
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.internals import Internals


class OverBudget(PermanentError):
    """A daily or monthly budget cannot pay for something."""

    def __init__(self, reason: str, renews_unix_ms: int = 0) -> None:
        super().__init__(reason)
        self.renews_unix_ms = renews_unix_ms
        """When the budget renews, or 0 if even a whole budget is too small."""


@asynccontextmanager
async def paying(label: str, cost_usd: float, *, may_overdraw: bool = False, wait_s: float = 0) -> AsyncIterator[None]:
    """In a step, reserve the cost of what the block does, and then charge it.

    It is free if the block raises PermanentError or Outage, with which a channel says that the provider has not taken
    the request. After any other error or a crash, the provider may have.

    Args:
        label: Its name in the usage history.
        cost_usd: With 0, the ledger is not asked.
        may_overdraw: Charge it whatever the limits.
        wait_s: How long to wait in place before raising Throttled.

    Raises:
        OverBudget: The block has not run.
        Throttled: It may fit soon, as when the user's model calls have ended.
    """
    if not cost_usd:
        yield
        return
    runtime = Internals(current_context()).runtime
    usage = Usage(cost_usd=cost_usd)
    request = ReserveTokens(
        tokens=0, cost_usd=cost_usd, usage=usage, model=label, record=None, is_sent=may_overdraw, is_model_call=False
    )
    reservation_id = await _reserve(runtime, request, wait_s)
    try:
        yield
    except PermanentError, Outage:
        usage = Usage()
        raise
    finally:
        await runtime.call(SettleTokens(reservation_id, usage, record=None))


async def pay(label: str, cost_usd: float, may_overdraw: bool = False) -> bool:
    """As a step, charge an amount. Return False if the budget cannot pay it."""
    try:
        async with paying(label, cost_usd, may_overdraw=may_overdraw):
            return True
    except OverBudget:
        return False


async def _reserve(runtime: Runtime, request: ReserveTokens, wait_s: float) -> str:
    while True:
        try:
            outcome = ReserveOutcome(*await runtime.call(request))
        except QuotaTooSmall as error:
            raise OverBudget(str(error)) from None
        if outcome.reservation_id:
            return outcome.reservation_id
        if outcome.budget_renews_unix_ms:
            raise OverBudget(outcome.reason, outcome.budget_renews_unix_ms)
        pause_s = max(outcome.delay_s, POLL_S_MIN)
        if pause_s > wait_s:
            raise Throttled(outcome.delay_s, outcome.reason)
        await asyncio.sleep(pause_s)
        wait_s -= pause_s


class Overdrafts:
    """What one channel still does for a user whose budget is spent: one reply and one notice in a UTC day."""

    def __init__(self, channel: str) -> None:
        self._reply_key = f"channels/overdrafts/{channel}/reply"
        self._notice_key = f"channels/overdrafts/{channel}/notice"

    async def allows_reply(self, ctx: Context, turn_id: str) -> bool:
        """Return whether a turn's messages may overdraw. The first turn to ask gets that right."""
        today = await _today(ctx)
        last = await ctx.state.get(self._reply_key)
        if last and last["day"] == today:
            return bool(last["turn"] == turn_id)
        await ctx.state.put(self._reply_key, {"day": today, "turn": turn_id})
        await ctx.commit()  # Before anything is sent, or the user could cancel the task to keep the right.
        return True

    async def allows_notice(self, ctx: Context) -> bool:
        """Return whether an over-budget notice may be sent, which is true for the user's first call in a UTC day."""
        today = await _today(ctx)
        if await ctx.state.get(self._notice_key) == today:
            return False
        await ctx.state.put(self._notice_key, today)
        await ctx.commit()
        return True


async def _today(ctx: Context) -> str:
    now = await ctx.now()
    return now.date().isoformat()
