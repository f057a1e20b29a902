"""`ctx.quota`: charge model calls to the quotas of the user, the instance and the cluster."""

from __future__ import annotations

from coordinator.fleet.quotas.usage import check_model, usage_of_total
from worker_agent.common.protocol.requests import ReserveTokens, Runtime
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.metering.reservations import Reservation, hold, open_reservation
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.unawaited import must_be_awaited


@must_be_awaited("ctx.quota")
class Quota:
    """Reserves tokens for the task's user."""

    def __init__(self, runtime: Runtime, replay: Replay) -> None:
        self._runtime = runtime
        self._replay = replay

    async def reserve(self, tokens: float, *, cost_usd: float | None = None, model: str = "") -> Reservation:
        """Reserve an estimate of tokens and money, one request and one concurrent call.

        It is for calls that are not metered, which then do not count as unattributed. Until it is settled, a metered
        call raises InvalidRequest.

        Args:
            tokens: The estimated tokens.
            cost_usd: The cost in US dollars, if it is known.
            model: Labels the call in the usage history.

        Raises:
            Throttled: A limit is reached. The task runs again later.
            QuotaTooSmall: The estimate exceeds what a limit can ever allow, or a limit in money needs `cost_usd`.
        """
        check_model(model)
        request = ReserveTokens(tokens, cost_usd, usage_of_total(tokens, cost_usd, is_estimate=True), model, None)
        if self._replay.commits.is_behind_full_commit and not self._replay.step_name:  # It was charged before the wait.
            return hold(Reservation(self._runtime, self._replay, ""))
        reservation_id = await open_reservation(self._runtime, self._replay, request)
        return hold(Reservation(self._runtime, self._replay, reservation_id))


class BlockingReservation(BlockingView[Reservation]):
    """The blocking form of `Reservation`."""

    settle = blocking(Reservation.settle)


class BlockingQuota(BlockingView[Quota]):
    """The blocking form of `Quota`."""

    def reserve(self, tokens: float, *, cost_usd: float | None = None, model: str = "") -> BlockingReservation:
        """See `Quota.reserve`."""
        reservation = self._wait(self._target.reserve(tokens, cost_usd=cost_usd, model=model))
        return BlockingReservation(hold(reservation), self._loop)  # The wait ran in a copy of this thread's context.
