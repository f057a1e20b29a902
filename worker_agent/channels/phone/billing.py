"""Pay for each minute of a call before it begins.

The first minute is paid before a call is placed or picked up. It also covers the keypad menu, in which Twilio bills
only the line. Once the PIN is right, the task `meter` asks Twilio each minute whether the call goes on, and ends it
unless the user's task `pay` succeeds. `meter` runs as a system user, because users can cancel their own tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

from coordinator.apps.threads.model import PHONE_THREAD
from worker_agent.channels import payments
from worker_agent.channels.directory import Entry
from worker_agent.channels.phone import menu
from worker_agent.channels.phone.model import CallEvent, Decision, Verdict
from worker_agent.channels.phone.tasks import REFUSALS, RINGS_KEY, PhoneLinks, ask
from worker_agent.channels.tariff import Tariff
from worker_agent.errors import Outage
from worker_agent.sdk.context import Context

MINUTES_MAX = 60
GOODBYE_S = 5
"""A minute is paid this long before it begins, which leaves time to say why the call ends."""
RINGS_WITHOUT_PIN_MAX = 5
"""How many calls without the right PIN a user pays for before the number is treated as a stranger's.

Anybody can forge a user's number.
"""


class Billing:
    """The tasks that pay for calls. `calls` returns Twilio's resource for a call's id."""

    def __init__(self, calls: Callable[[str], Any], links: PhoneLinks, tariff: Tariff) -> None:
        self._calls = calls
        self._links = links
        self._tariff = tariff
        self._overdrafts = payments.Overdrafts(PHONE_THREAD)

    async def pay(self, ctx: Context, number: str) -> bool:
        """Charge the task's user for one minute with a number. Return False if the budget cannot pay it."""
        return await ctx.step("pay", payments.pay, PHONE_THREAD, self._tariff.price_usd(number))

    async def ring(self, ctx: Context, event: CallEvent) -> Verdict | None:
        """Decide whether to pick up a call from the user's number. Return None to treat it as a stranger's."""
        link = await self._links.read(ctx)
        rings = await ctx.state.get(RINGS_KEY, 0)
        if link is None or link.address != event.number or rings >= RINGS_WITHOUT_PIN_MAX:
            return None
        if await self.pay(ctx, event.number):
            await ctx.state.put(RINGS_KEY, rings + 1)
            return Verdict(Decision.ASK_PIN)
        if await self._overdrafts.allows_notice(ctx):
            price_usd = self._tariff.price_usd(event.number)
            await ctx.step("overdraw", payments.pay, PHONE_THREAD, price_usd, may_overdraw=True)
            return Verdict(Decision.OVER_BUDGET)
        return Verdict(Decision.REJECT)

    async def meter(self, ctx: Context, call_id: str, number: str, user: str, connected_ms: int) -> None:
        """Have a user pay for each further minute of a call, and end it at the budget or at the time limit."""
        connected = datetime.fromtimestamp(connected_ms / 1000, UTC)
        for paid_minutes in range(1, MINUTES_MAX + 1):
            await ctx.sleep(until=connected + timedelta(minutes=paid_minutes, seconds=-GOODBYE_S))
            if not await ctx.step("check", self._is_in_progress, call_id):
                return
            if paid_minutes == MINUTES_MAX:
                last_words = menu.TIME_IS_UP
            else:
                last_words = await _charge_minute(ctx, Entry(user, connected_ms), number, minute=paid_minutes + 1)
            if last_words:
                await ctx.step("end", self._end, call_id, last_words)
                return

    async def _is_in_progress(self, call_id: str) -> bool:
        call = await _request(self._calls(call_id).fetch)
        return call is not None and call.status == "in-progress"

    async def _end(self, call_id: str, last_words: str) -> None:
        await _request(self._calls(call_id).update, twiml=menu.hang_up(last_words).body)


async def _charge_minute(ctx: Context, payer: Entry, number: str, *, minute: int) -> str:
    """Return "" if the minute is paid, or else what to tell the caller."""
    try:
        is_paid = await ask(ctx, payer, "pay", {"number": number}, key=str(minute))
    except REFUSALS as error:
        ctx.log.warning("ended a call whose next minute could not be charged: %s", error)
        return menu.UNAVAILABLE
    return "" if is_paid else menu.OVER_BUDGET


async def _request(method: Any, **fields: str) -> Any:
    """Return Twilio's answer about a call, or None if it no longer has that call. Raises Outage."""
    from twilio.base.exceptions import TwilioRestException

    try:
        return await asyncio.to_thread(method, **fields)
    except TwilioRestException as error:
        if error.status in (400, 404):
            return None
        raise Outage(f"Twilio has answered {error.status} with error {error.code}") from None
    except OSError as error:
        raise Outage(f"cannot reach Twilio ({type(error).__name__})") from None
