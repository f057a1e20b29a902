"""Reserve quota for a model call, and remember what a handler has reserved by hand."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from functools import partial

from msgspec.structs import replace

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.usage import Usage
from coordinator.common.runtime.shielding import shield
from coordinator.fleet.quotas.usage import usage_of_total
from worker_agent.common.protocol.requests import ReserveOutcome, ReserveTokens, Runtime, SettleTokens
from worker_agent.errors import Throttled
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.unawaited import must_be_awaited

POLL_S_MIN = 0.5
"""The shortest time between two requests of a call that waits for its quota."""

_held: ContextVar[tuple[Reservation, ...]] = ContextVar("reservations", default=())
"""The reservations that the current asyncio task or thread has made with `ctx.quota.reserve`.

The asyncio tasks and threads that it starts inherit them.
"""


def holds_reservation(replay: Replay | None = None) -> bool:
    """Return whether the current code has an unsettled reservation from `ctx.quota.reserve`.

    With `replay`, only that attempt's reservations are considered. Without it, those of any running attempt are.
    """
    attempts = [reservation._replay for reservation in _unsettled()]
    if replay:
        return any(attempt is replay for attempt in attempts)
    return any(not attempt.is_closed for attempt in attempts)


def hold(reservation: Reservation) -> Reservation:
    """Add a manual reservation to the current context, where `holds_reservation` finds it, and return it."""
    _held.set((reservation, *_unsettled()))
    return reservation


def _unsettled() -> list[Reservation]:
    return [reservation for reservation in _held.get() if not reservation._is_settled]


async def open_reservation(runtime: Runtime, replay: Replay, request: ReserveTokens, wait_s: float = 0) -> str:
    """Return the id of a new reservation. If the caller is cancelled first, it is closed without a charge.

    While the quota asks for delays that add up to at most `wait_s`, it waits in place. A used-up budget would not
    renew in that time.

    Raises:
        Throttled, QuotaTooSmall: See `Quota.reserve`.
    """
    while True:
        request = replace(request, frees_space=replay.changes.frees_space)
        outcome = ReserveOutcome(*await _reserve_once(runtime, request))
        if outcome.reservation_id:
            return outcome.reservation_id
        pause_s = max(outcome.delay_s, POLL_S_MIN)
        if pause_s > wait_s or outcome.budget_renews_unix_ms:
            throttled = Throttled(outcome.delay_s, outcome.reason)
            throttled.budget_renews_unix_ms = outcome.budget_renews_unix_ms
            replay.note_throttle(throttled)
            raise throttled
        await asyncio.sleep(pause_s)
        wait_s -= pause_s


async def _reserve_once(runtime: Runtime, request: ReserveTokens) -> tuple[str, float, str, int]:
    # A request that has been sent cannot be taken back, so it outlives a cancellation and is released afterwards.
    reserving = asyncio.ensure_future(runtime.call(request))
    try:
        return await shield(reserving)
    except asyncio.CancelledError:
        if reserving.done():
            _release(runtime, reserving)  # At once, because the attempt may be about to end.
        else:
            reserving.add_done_callback(partial(_release, runtime))
        raise


def _release(runtime: Runtime, reply: asyncio.Future[tuple[str, float, str, int]]) -> None:
    """Close, without a charge, any reservation that was granted after its requester was cancelled."""
    if reply.cancelled() or reply.exception():
        return
    reservation_id = ReserveOutcome(*reply.result()).reservation_id
    if reservation_id:
        settling = asyncio.ensure_future(runtime.call(SettleTokens(reservation_id, Usage(), record=None)))
        settling.add_done_callback(_ignore_failure)


def _ignore_failure(settling: asyncio.Future[None]) -> None:
    """Retrieve a settlement's exception, so that asyncio does not log it.

    The end of the attempt closes the reservation anyway.
    """
    if not settling.cancelled():
        settling.exception()


@must_be_awaited("reservation")
class Reservation:
    """Tokens held for one call. If it is still open when the attempt ends, the estimate is charged."""

    def __init__(self, runtime: Runtime, replay: Replay, reservation_id: str) -> None:
        self._runtime = runtime
        self._replay = replay
        self._id = reservation_id
        self._is_settled = False

    async def settle(self, tokens: float, *, cost_usd: float | None = None) -> None:
        """Charge what the call used, and release the estimate.

        Args:
            tokens: The tokens that were used.
            cost_usd: The cost in US dollars, if it is known.

        Raises:
            InvalidRequest: It is already settled.
        """
        usage = usage_of_total(tokens, cost_usd)
        if self._is_settled:
            raise InvalidRequest("the reservation is already settled; reserve again for another call")
        self._is_settled = True
        if self._id:
            await self._runtime.call(SettleTokens(self._id, usage, None))
