"""`ctx.quota`: charge model calls to the quotas of the user, the instance and the cluster."""

from __future__ import annotations

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.quotas.model import check_amount
from worker_agent.sdk.blocking import BlockingView, blocking
from worker_agent.sdk.errors import Throttled
from worker_agent.sdk.replay.calls import Replay
from worker_agent.sdk.runtime import ReserveTokens, Runtime, SettleTokens


class Reservation:
    """Tokens held for one call. If it is still open when the attempt ends, the estimate is charged."""

    def __init__(self, runtime: Runtime, reservation_id: str) -> None:
        self._runtime = runtime
        self._id = reservation_id
        self._is_settled = False

    async def settle(self, tokens: float) -> None:
        """Charge the tokens that the call used, and release the estimate. Raises InvalidRequest the second time."""
        check_amount("tokens", tokens)
        if self._is_settled:
            raise InvalidRequest("the reservation is already settled; reserve again for another call")
        self._is_settled = True
        if self._id:
            await self._runtime.call(SettleTokens(self._id, tokens))


class Quota:
    """Reserves tokens for the task's user."""

    def __init__(self, runtime: Runtime, replay: Replay) -> None:
        self._runtime = runtime
        self._replay = replay

    async def reserve(self, tokens: float) -> Reservation:
        """Reserve an estimate of tokens, one request and one concurrent call.

        Raises:
            Throttled: A limit is reached. The task runs again later.
            QuotaTooSmall: The estimate exceeds what a limit can ever allow.
        """
        check_amount("tokens", tokens)
        if self._replay.reads.is_behind and not self._replay.step_name:  # It was charged before the wait.
            return Reservation(self._runtime, "")
        request = ReserveTokens(tokens, self._replay.changes.frees_space)
        reservation_id, delay_s, reason = await self._runtime.call(request)
        if not reservation_id:
            self._replay.note_throttle(error := Throttled(delay_s, reason))
            raise error
        return Reservation(self._runtime, reservation_id)


class BlockingReservation(BlockingView[Reservation]):
    """The blocking form of `Reservation`."""

    settle = blocking(Reservation.settle)


class BlockingQuota(BlockingView[Quota]):
    """The blocking form of `Quota`."""

    def reserve(self, tokens: float) -> BlockingReservation:
        """See `Quota.reserve`."""
        return BlockingReservation(self._wait(self._target.reserve(tokens)), self._loop)
