"""What becomes of a client's operations when the ledger fails. Sleeps are in virtual time."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest.mock import Mock

import pytest

from coordinator.api.v1.quota_pb2 import (
    ApplyQuotaRequest,
    ApplyQuotaResponse,
    ModelUsage,
    QuotaDecision,
    QuotaOperation,
    ReserveQuota,
    SettleQuota,
)
from coordinator.common.model.errors import CoordinatorError, Forbidden, IndefiniteError, Unreachable
from coordinator.fleet.quotas.model import DEFAULT_TTL_S
from coordinator.fleet.quotas.router import LedgerRouter

TIMEOUT_S = 10


class Ledger:
    """Fails each call after its timeout, until `recover`."""

    def __init__(self) -> None:
        self.error: CoordinatorError | None = Unreachable("the ledger is down")
        self.failures = 0
        self.link = Mock(quotas=Mock(ApplyQuota=self._apply), channel=Mock(unary_unary=Mock(return_value=self._apply)))
        self.applied: list[QuotaOperation] = []
        self.router = LedgerRouter(Mock(call_primary=self._call_primary), TIMEOUT_S)

    async def recover(self) -> None:
        self.error = None
        await asyncio.sleep(2 * TIMEOUT_S)

    async def _call_primary(self, key_hash: int, attempt: Callable[..., Any], timeout_s: float, request: Any) -> Any:
        error = self.error
        if error:
            await asyncio.sleep(timeout_s)
            self.failures += 1
            raise error
        return await attempt(self.link, timeout_s)

    async def _apply(self, request: ApplyQuotaRequest, **options: Any) -> ApplyQuotaResponse:
        self.applied.extend(request.operations)
        return ApplyQuotaResponse(decisions=[QuotaDecision(allowed=True) for _ in request.operations])


@pytest.fixture
async def ledger(virtual_time: None, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Ledger]:
    monkeypatch.setattr("coordinator.fleet.quotas.router.time", Mock(monotonic=asyncio.get_running_loop().time))
    ledger = Ledger()
    yield ledger
    await ledger.router.close()


async def test_one_timeout_fails_all_reservations_and_they_are_released(ledger: Ledger) -> None:
    in_flight = asyncio.create_task(ledger.router.reserve(ReserveQuota()))
    await asyncio.sleep(TIMEOUT_S / 2)
    queued = asyncio.create_task(ledger.router.reserve(ReserveQuota()))
    for reservation in (in_flight, queued):
        with pytest.raises(Unreachable):
            await reservation
    assert ledger.failures == 1
    await ledger.recover()
    assert [each.HasField("settle") for each in ledger.applied] == [True, True]


@pytest.mark.parametrize(("outage_s", "settled"), [(0, ["plain", "model call"]), (2 * DEFAULT_TTL_S, ["model call"])])
async def test_settlements_are_retried_through_an_outage(ledger: Ledger, outage_s: float, settled: list[str]) -> None:
    """That of a model call is kept longer, because the ledger still accepts it after the reservation has expired."""
    ledger.router.settle_soon("plain", {"tokens": 5})
    with_usage = SettleQuota(usage=ModelUsage(input_tokens=5))
    with pytest.raises(IndefiniteError, match="retried in the background"):
        await ledger.router.apply(QuotaOperation(reservation_id="model call", settle=with_usage))
    await asyncio.sleep(outage_s)
    await ledger.recover()
    assert [each.reservation_id for each in ledger.applied] == settled


async def test_a_refused_settlement_is_not_retried(ledger: Ledger) -> None:
    ledger.error = Forbidden("the token has been revoked")
    with pytest.raises(Forbidden):
        await ledger.router.apply(QuotaOperation(reservation_id="a", settle=SettleQuota(used={"tokens": 5})))
    await ledger.recover()
    assert ledger.applied == []


async def test_a_burst_is_sent_in_small_calls(ledger: Ledger) -> None:
    """The ledger applies a whole call without yielding."""
    ledger.error = None
    sizes = []

    async def apply(request: ApplyQuotaRequest, **options: Any) -> ApplyQuotaResponse:
        sizes.append(len(request.operations))
        await asyncio.sleep(0.01)
        return await ledger._apply(request)

    ledger.link.quotas.ApplyQuota = apply
    ledger.link.channel.unary_unary.return_value = apply
    await asyncio.gather(*(ledger.router.reserve(ReserveQuota()) for _ in range(1000)))
    assert len(ledger.applied) == 1000
    assert max(sizes) == 200
