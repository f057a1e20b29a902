"""What a stream tells the ledger, and what a crash or a Stop leaves uncharged. In virtual time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from coordinator.api.v1.quota_pb2 import QuotaOperation
from tests.unit.worker_agent.tasks.quotas.test_holds import Instance, call, usage
from worker_agent.tasks.quotas.attempt import AttemptQuotas

pytestmark = pytest.mark.usefixtures("virtual_time")

PROMPT_USD = 0.01
USD_PER_S = 0.1


class RenewingInstance(Instance):
    """Lists what it sends after a reservation, and keeps the ledger's clock running."""

    def __init__(self, lease_s: float) -> None:
        super().__init__(lease_s)
        self.sent: list[str | None] = []
        self.is_cut_off = False

    def apply_soon(self, operation: QuotaOperation) -> None:
        if not self.is_cut_off:
            self.sent.append(operation.WhichOneof("kind"))
            super().apply_soon(operation)

    async def stream(self, duration_s: int, *, most_usd: float = 9) -> AttemptQuotas:
        """Return an attempt whose call has streamed for so long, and is still open."""
        attempt = self.attempt()
        reservation_id = await attempt.reserve_tokens(call(most_usd))
        for elapsed_s in range(1, duration_s + 1):
            attempt.report(reservation_id, usage(PROMPT_USD + USD_PER_S * elapsed_s))
            await asyncio.sleep(1)
            self.ledger.now_ms += 1_000
        return attempt

    def charged_s(self) -> float:
        """Let every reservation expire, and return how many seconds of output were charged beyond the prompt."""
        self.ledger.now_ms += 3_600_000
        return round((self.ledger.usage("usd_per_day") - PROMPT_USD) / USD_PER_S, 3)


@asynccontextmanager
async def running(lease_s: float = 10) -> AsyncIterator[RenewingInstance]:
    """Yield an instance that dies at the end of the block."""
    instance = RenewingInstance(lease_s)
    renewing = asyncio.create_task(instance.quotas.keep_renewing())
    try:
        yield instance
    finally:
        renewing.cancel()


@pytest.mark.parametrize("start_s", [0.1, 2.4, 9.9])
@pytest.mark.parametrize(("duration_s", "renewals"), [(7, 0), (11, 1), (65, 6)])
async def test_a_stream_reports_once_in_ten_seconds(start_s: float, duration_s: int, renewals: int) -> None:
    async with running() as instance:
        await asyncio.sleep(start_s)
        attempt = await instance.stream(duration_s)
        attempt.close()
        await asyncio.sleep(60)
    assert instance.sent == ["renew"] * renewals + ["settle"]


@pytest.mark.parametrize("lease_s", [1, 10, 600])
@pytest.mark.parametrize("duration_s", [1, 9, 11, 19, 65])
async def test_a_dead_instance_is_charged_for_all_but_ten_seconds(lease_s: float, duration_s: int) -> None:
    async with running(lease_s) as instance:
        await instance.stream(duration_s)
    assert max(0, duration_s - 10) <= instance.charged_s() <= duration_s


async def test_an_attempt_that_ends_is_charged_for_what_the_ledger_had_not_heard() -> None:
    async with running() as instance:
        attempt = await instance.stream(5)
        attempt.close()
    assert instance.charged_s() == 5


async def test_a_stop_is_reported_at_once() -> None:
    async with running() as instance:
        await instance.stop_a_call(most_usd=1)
    assert instance.charged_s() > 0


async def test_an_unreported_stream_still_holds_the_budget() -> None:
    async with running() as instance:
        await instance.stream(1, most_usd=10)
        waiting = await instance.waiting_call()
        waiting.cancel()
    assert not instance.sent


async def test_a_report_that_an_outage_dropped_is_repeated() -> None:
    async with running() as instance:
        instance.is_cut_off = True
        await instance.stream(11)
        await asyncio.sleep(3)
        instance.is_cut_off = False
        await asyncio.sleep(10)
    assert instance.charged_s() == 11
