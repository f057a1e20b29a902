"""The record of webhook events."""

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.clock import ManualClock
from tests.support.fakes.state import FakeHost, FakeShard, LocalState, Rows
from worker_agent.tasks.rpc.deliveries import Deliveries


async def test_later_events_delete_those_that_have_expired() -> None:
    """Each is kept for its own period."""
    deliveries = Deliveries(LocalState(FakeHost(FakeShard(Rows()))).send, clock := ManualClock())
    short, long = (TaskSubmission(idempotency_key=str(each), remember_s=each) for each in (1e6, 1e9))
    for each in (short, long):
        await deliveries.record(each, "a")
    clock.advance(2e6)
    assert await deliveries.find_task(short) == "a"
    for number in range(1_000):
        await deliveries.record(TaskSubmission(idempotency_key=str(number), remember_s=1), "b")
    assert [await deliveries.find_task(each) for each in (short, long)] == ["", "a"]
