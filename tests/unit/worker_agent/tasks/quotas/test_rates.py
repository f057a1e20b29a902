"""The measured rates of users."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.common.model.errors import QuotaExceeded, Unreachable
from coordinator.fleet.quotas.policy import QuotaRules
from worker_agent.tasks.executor.waiting import EXTENSION_S_MAX, TimeLimit
from worker_agent.tasks.quotas.buckets import Buckets
from worker_agent.tasks.quotas.rates import UserRates


def test_use_beyond_the_burst_waits_in_order() -> None:
    """20 Mbps is 2.5 MB/s, and idle time earns no more than the burst of 25 MB."""
    buckets = Buckets()
    buckets.set_rates(QuotaRules().rates_per_s("ann"), 1)
    buckets.add({"network_mb": 30}, 1000)
    network = buckets.by_resource["network_mb"]
    position = network.taken
    buckets.add({"network_mb": 10}, 1001)
    assert [network.delay_s(1001, position), network.delay_s(1001)] == [1, 5]
    assert buckets.by_resource["disk_mb"].delay_s(1001) == network.delay_s(1006) == 0


async def test_the_worker_reports_whole_units() -> None:
    """Small use sends nothing, and a report that fails is part of the next."""
    router = Mock(reserve=AsyncMock(side_effect=[Unreachable("down"), Mock(reservation_id="r")]))
    rates = UserRates(Mock(router=router, policy_cache=Mock(latest=QuotaRules)), "w1", Mock(monotonic=lambda: 1))
    for reports, amount in enumerate((0.5, 200, 200)):
        rates.admit("ann")
        rates.add("ann", {"disk_mb": amount}, b"grant")
        await asyncio.sleep(0)
        assert router.reserve.call_count == reports
    router.settle_soon.assert_called_once_with("r", {"disk_mb": 400.5})
    rates.admit("bob")
    with pytest.raises(QuotaExceeded, match="disk_mb_per_s"):
        rates.admit("ann")


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("delay_s", "expected_s"), [(5, 15), (1e6, 10 + EXTENSION_S_MAX)])
async def test_throttled_time_is_not_running_time(delay_s: float, expected_s: float) -> None:
    expired, now_s = asyncio.Event(), asyncio.get_running_loop().time
    limit, start_s = TimeLimit(TaskAssignment(timeout_s=10), Mock(wall_ms=int, monotonic=now_s), expired.set), now_s()
    limit.start()
    limit.extend(delay_s)
    await expired.wait()
    assert now_s() - start_s == pytest.approx(expected_s)
