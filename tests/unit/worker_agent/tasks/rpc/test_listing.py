"""What a listing of tasks costs its worker, and what it waits for."""

from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.task_pb2 import ListTasksRequest, ListTasksResponse
from tests.support.drivers.owner import Fleet
from worker_agent.tasks.rpc import service
from worker_agent.tasks.rpc.callers import Caller


@pytest.fixture
def driver(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(service, "caller_of", lambda _: None)
    return Mock(apply=fleet.worker.apply, settle=AsyncMock())


async def list_tasks(fleet: Fleet, driver: Mock) -> ListTasksResponse:
    owners = Mock(driver=driver, confirmed=AsyncMock(return_value=[fleet.worker.owner]))
    callers = Mock(identify_each=AsyncMock(return_value=[Caller("certificate", "test")]))
    tasks = service.TaskService(owners, Mock(), callers, Mock(), Mock(), Mock(), has_session_lease=lambda: True)
    return await tasks.ListTasks(ListTasksRequest(is_routed=True, limit=1000), Mock())


async def test_a_listing_reads_each_task_once(fleet: Fleet, driver: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second pass over the whole page would hold the event loop."""
    for _ in range(200):
        fleet.submit(user="ann", delay_s=3600)
    get = Mock(wraps=fleet.worker.rows.get)
    monkeypatch.setattr(fleet.worker.rows, "get", get)
    assert len((await list_tasks(fleet, driver)).tasks) == 200
    assert 200 <= get.call_count < 220


async def test_a_listing_waits_only_for_users_with_pending_writes(fleet: Fleet, driver: Mock) -> None:
    """It also waits once for the shard, whose replicas confirm that this is its owner."""
    fleet.submit(user="ann", delay_s=3600)
    fleet.worker.is_stalled = True
    fleet.submit(user="bob", delay_s=3600)
    assert [task.user for task in (await list_tasks(fleet, driver)).tasks] == ["bob", "ann"]
    owner = fleet.worker.owner
    assert {call.args[0] for call in driver.settle.call_args_list} == {owner.tenants.gate, owner.tenant("bob")}
