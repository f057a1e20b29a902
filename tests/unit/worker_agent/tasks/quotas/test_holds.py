"""A user overdraws by one call at most, and no call is refused for money that is only held. In virtual time."""

import asyncio
from itertools import count
from random import Random
from unittest.mock import MagicMock

import pytest

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.quota_pb2 import QuotaDecision, QuotaOperation, ReserveQuota
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import QuotaExceeded, QuotaTooSmall
from coordinator.common.model.usage import Usage
from tests.unit.worker_agent.tasks.quotas.test_ledger import Driver
from worker_agent.common.protocol.channel import ChannelClosed
from worker_agent.common.protocol.requests import ReserveTokens, SettleTokens
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.metering.stopped import StoppedCalls, TransferEnd
from worker_agent.tasks.quotas.attempt import AttemptQuotas, BudgetSpent
from worker_agent.tasks.quotas.holds import STOPPED_CALLS_MAX, UNSETTLED_S_MAX, WAITING_ATTEMPTS_MAX
from worker_agent.tasks.quotas.instance import InstanceQuotas

pytestmark = pytest.mark.usefixtures("virtual_time")

TOKENS_PER_USD = 100_000


def usage(cost_usd: float) -> Usage:
    return Usage(TOKENS_PER_USD * cost_usd, cost_usd=cost_usd)


def call(most_usd: float) -> ReserveTokens:
    return ReserveTokens(
        tokens=5_000, cost_usd=0.05, usage=usage(0.01), model="m", record=None, usage_max=usage(most_usd)
    )


class Instance:
    """The real quotas of an instance, and their router to a real ledger. By default, a user has $10."""

    def __init__(self, lease_s: float = 5, **scopes: dict[str, float]) -> None:
        self.ledger = Driver(**scopes)
        self.is_stopping = False
        self.delays_s: list[float] = []
        self.held_back_reports: list[bool] = []
        self._numbers = count(1)
        self.quotas = InstanceQuotas(MagicMock(router=self), "w1", ManualClock(), lease_s, on_change=lambda: None)

    async def reserve(self, request: ReserveQuota) -> QuotaDecision:
        return self.ledger.apply(str(next(self._numbers)), reserve=request)

    def apply_soon(self, operation: QuotaOperation) -> None:
        self.ledger.begin(operation)
        assert self.ledger.ledger.apply(operation).allowed
        self.ledger.commit()

    def attempt(self, user: str = "ann", task_id: str = "") -> AttemptQuotas:
        return AttemptQuotas(
            self.quotas,
            TaskAssignment(user=user, name="chat", task_id=task_id, claimed_unix_ms=next(self._numbers)),
            grant=bytes,
            on_call=lambda _: None,
            on_delay=self.delays_s.append,
            report_held_back=self.held_back_reports.append,
            may_wait=lambda: not self.is_stopping,
        )

    async def stop_a_call(self, most_usd: float) -> asyncio.Future[Usage]:
        """End an attempt of task "t" during a call, and return the future for the call's count."""
        attempt = self.attempt(task_id="t")
        reservation_id = await attempt.reserve_tokens(call(most_usd))
        reading: asyncio.Future[Usage] = asyncio.Future()
        attempt.detach(SettleTokens(reservation_id, usage(0.02), None), lambda _: reading)
        attempt.close()
        return reading

    async def waiting_call(self, task_id: str = "") -> asyncio.Task[str]:
        waiting = asyncio.create_task(self.attempt(task_id=task_id).reserve_tokens(call(1)))
        await asyncio.sleep(5)
        assert not waiting.done()
        return waiting


async def spend(attempt: AttemptQuotas, *, most_usd: float, cost_usd: float, duration_s: float) -> None:
    reservation_id = await attempt.reserve_tokens(call(most_usd))
    await asyncio.sleep(duration_s)
    attempt.settle_tokens(reservation_id, usage(cost_usd), None)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("limits", [{}, {"usd_per_month": 10}, {"tokens_per_day": 10 * TOKENS_PER_USD}])
async def test_parallel_calls_use_the_whole_budget_and_one_call_more(seed: int, limits: dict[str, float]) -> None:
    random = Random(seed)
    instance = Instance(user=limits)
    attempts = [instance.attempt() for _ in range(WAITING_ATTEMPTS_MAX)]
    calls = [
        spend(random.choice(attempts), most_usd=1, cost_usd=random.random(), duration_s=random.uniform(0, 9))
        for _ in range(60)
    ]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(each) for each in outcomes if each} == {BudgetSpent}
    assert 9.99 <= instance.ledger.usage("usd_per_day") <= 11


def test_the_hold_covers_text_in_which_each_byte_is_a_token() -> None:
    text = "1,a;" * 1_000
    request = describe("chat/completions", "", {"messages": [{"role": "user", "content": text}]}, reply_tokens=1)
    assert request.input_tokens_max >= len(text)


async def test_rates_and_shared_budgets_hold_only_the_usual_cost() -> None:
    instance = Instance(cluster={"usd_per_day": 1}, user={"tokens_per_min": 20_000})
    for user in ("ann", "ann", "bob", "bob"):
        await instance.attempt(user).reserve_tokens(call(most_usd=6))
    assert not instance.delays_s


async def test_an_sms_does_not_wait_for_a_document_to_be_read() -> None:
    instance = Instance()
    await instance.attempt().reserve_tokens(call(most_usd=30))
    price = Usage(cost_usd=0.01)
    sms = ReserveTokens(tokens=0, cost_usd=0.01, usage=price, model="sms", record=None, is_model_call=False)
    assert await instance.attempt().reserve_tokens(sms)


async def test_a_process_that_ends_during_a_stop_leaves_no_hold() -> None:
    instance = Instance()
    attempt = instance.attempt()
    reservation_id = await attempt.reserve_tokens(call(most_usd=30))
    with pytest.raises(ChannelClosed):
        attempt.detach(SettleTokens(reservation_id, usage(0.02), None), MagicMock(side_effect=ChannelClosed))
    attempt.close()
    assert instance.ledger.usage("usd_per_day") == pytest.approx(0.01)


async def test_a_stopped_reply_is_read_for_as_long_as_it_continues() -> None:
    stopped = StoppedCalls(MagicMock(llm=LlmSettings(timeout_s=60)))
    transfer: asyncio.Future[TransferEnd] = asyncio.Future()
    arrived = [Usage(is_estimate=True)]
    stopped.add("r", transfer, usage=lambda: arrived[-1], most=usage(30))
    for tokens in range(1, 10):
        await asyncio.sleep(50)
        arrived.append(Usage(output_tokens=tokens, is_estimate=True))
    arrived.append(usage(0.1))
    transfer.set_result(TransferEnd.PROVIDER)
    assert await stopped.claim("r") == usage(0.1)


async def test_calls_wait_for_as_long_as_others_are_settled() -> None:
    """Each holds more than the budget. The wait does not count towards the task's timeout."""
    instance = Instance()
    await asyncio.gather(*(spend(instance.attempt(), most_usd=30, cost_usd=0.1, duration_s=400) for _ in range(3)))
    assert sum(instance.delays_s) == pytest.approx(400 + 800, abs=5)


@pytest.mark.parametrize("is_same_attempt", [True, False])
async def test_a_hold_that_is_never_settled_fails_the_call_with_advice(is_same_attempt: bool) -> None:
    instance = Instance()
    holder = instance.attempt()
    await holder.reserve_tokens(call(30))
    with pytest.raises(QuotaTooSmall, match="settle each reservation"):
        await (holder if is_same_attempt else instance.attempt()).reserve_tokens(call(1))
    assert sum(instance.delays_s) == pytest.approx(UNSETTLED_S_MAX, abs=1)


async def test_waiting_calls_neither_fill_the_slots_nor_delay_a_workers_stop() -> None:
    instance = Instance()
    await instance.attempt().reserve_tokens(call(30))
    waiting = [await instance.waiting_call() for _ in range(WAITING_ATTEMPTS_MAX)]
    with pytest.raises(QuotaExceeded) as throttle:
        await instance.attempt().reserve_tokens(call(1))
    assert not isinstance(throttle.value, BudgetSpent)
    instance.is_stopping = True
    for each in waiting:
        with pytest.raises(QuotaExceeded):
            await each


async def test_a_stopped_call_keeps_its_hold_through_a_retry_and_a_failover() -> None:
    instance = Instance()
    reading = await instance.stop_a_call(most_usd=30)
    instance.ledger.restart()
    retry = await instance.waiting_call(task_id="t")
    reading.set_result(usage(3))
    await retry
    assert instance.ledger.usage("usd_per_day") == pytest.approx(3 + 1)


@pytest.mark.parametrize("dead", ["process", "instance"])
async def test_a_crash_costs_the_estimate(dead: str) -> None:
    instance = Instance()
    reading = await instance.stop_a_call(most_usd=30)
    if dead == "process":
        reading.set_exception(ChannelClosed())
        await asyncio.sleep(0)
    else:
        instance.ledger.now_ms += 60_000
    assert instance.ledger.usage("usd_per_day") == pytest.approx(0.02)


async def test_stopped_calls_cannot_pile_up() -> None:
    instance = Instance()
    readings = [await instance.stop_a_call(most_usd=0.1) for _ in range(STOPPED_CALLS_MAX)]
    waiting = await instance.waiting_call()
    await instance.attempt("bob").reserve_tokens(call(1))
    readings[0].set_result(usage(0.1))
    await waiting


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_wait_for_a_stopped_call_is_reported_until_it_ends(is_cancelled: bool) -> None:
    instance = Instance()
    reading = await instance.stop_a_call(most_usd=30)
    waiting = await instance.waiting_call()
    assert instance.held_back_reports[-1]
    if is_cancelled:
        waiting.cancel()
    else:
        reading.set_result(usage(0.1))
    await asyncio.wait([waiting])
    assert not instance.held_back_reports[-1]


@pytest.mark.parametrize(("is_same_attempt", "duration_s"), [(False, 1), (True, 60)])
async def test_a_short_wait_or_one_for_own_calls_is_not_reported(is_same_attempt: bool, duration_s: float) -> None:
    instance = Instance()
    first = instance.attempt()
    second = first if is_same_attempt else instance.attempt()
    await asyncio.gather(*(spend(each, most_usd=30, cost_usd=0.1, duration_s=duration_s) for each in (first, second)))
    assert instance.delays_s
    assert not any(instance.held_back_reports)
