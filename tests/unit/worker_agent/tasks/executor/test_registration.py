"""An instance keeps its entry in the catalog current."""

import asyncio
from unittest import mock

from coordinator.api.v1.catalog_pb2 import AppInstance, Catalog, RegisterApp, RegisterAppRequest
from coordinator.common.config.settings import WorkerSettings
from coordinator.fleet.tasks.catalog import build_catalog
from tests.support.drivers.machine import MachineDriver
from worker_agent.tasks.executor.registration import Registration


class Masters:
    """The real state machine, behind the calls that a registration makes."""

    def __init__(self) -> None:
        self.driver = MachineDriver()
        self.driver.bootstrap()
        self.driver.add_worker("w1")
        self.driver.accept(set_cluster_version={"version": 2})
        self.requests: list[RegisterAppRequest] = []
        self.current = build_catalog(self.driver.state)

    async def register_app(self, request: RegisterAppRequest) -> None:
        self.requests.append(request)
        self.driver.accept(register_app=RegisterApp(app=request))

    async def get(self) -> Catalog:
        self.current = build_catalog(self.driver.state)
        return self.current

    refresh = get

    async def wait_for_change(self, known: Catalog) -> None:
        while await self.get() == known:  # noqa: ASYNC110
            await asyncio.sleep(1)


async def test_the_critical_entrance_is_listed_once_the_cluster_version_allows_it() -> None:
    """It stays out of the log at version 2, and is then added once, without the definitions."""
    masters = Masters()
    registration = Registration(
        WorkerSettings("w1"),
        mock.Mock(internal=masters, task_router=mock.Mock(catalog=masters)),
        constraints=None,
        may_submit_webhooks=True,
        capacity=mock.Mock(),
        on_entry=lambda _: None,
        release_number=lambda: 0,
    )
    instance = AppInstance(id="w1", incarnation="1", gateway_address="a:7501", slots={"gpt": 1})
    registration.request = RegisterAppRequest(instance=instance, tasks=[{"name": "chat", "pool": "gpt"}])
    registration.critical_address = "a:7551"
    await registration.register()
    following = asyncio.create_task(registration.follow_catalog())
    await asyncio.sleep(5)
    assert [each.instance.critical_address for each in masters.requests] == [""]

    masters.driver.accept(set_cluster_version={"version": 3})
    await asyncio.sleep(5)
    following.cancel()
    assert [len(each.tasks) for each in masters.requests] == [1, 0]
    assert masters.current.instances["w1"].critical_address == "a:7551"
    assert "chat" in masters.current.tasks
