"""The old version of an app serves until the new one has passed every stage."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.app_pb2 import WorkerApp
from coordinator.api.v1.catalog_pb2 import RegisterAppRequest
from coordinator.api.v1.release_pb2 import AppReport, Deployment
from coordinator.common.model.errors import ConfigError
from worker_agent.tasks.executor.environment import AppEnvironment
from worker_agent.tasks.executor.reloading.reload import AppReloader

pytestmark = pytest.mark.usefixtures("virtual_time")

ENVIRONMENT = AppEnvironment(directory="", variables={}, sdk=Mock(), deployment=Deployment(), report=AppReport())
CHECK_ERROR = "ConnectError: https://db/?key=secret"


class Instance:
    """A reloader whose stages succeed at once, unless a test changes them."""

    def __init__(self) -> None:
        self.candidates: list[AppEnvironment] = []
        """The versions that have been neither adopted nor discarded."""
        self.old_errors: dict[str, str] = {}
        self.new_errors: dict[str, str] = {}
        self.stages = {
            "import": AsyncMock(return_value=Mock(pools={})),
            "hooks": AsyncMock(),
            "checks": AsyncMock(side_effect=lambda process, _: process.errors),
            "catalog": AsyncMock(),
        }
        self.switch = Mock()
        self.on_reloaded = Mock()
        old_process = Mock(errors=self.old_errors)
        self.reloader = AppReloader(
            Mock(describe_app=WorkerApp, on_reloaded=self.on_reloaded),
            source=Mock(open=lambda _: nullcontext(ENVIRONMENT)),
            supervisor=Mock(candidate=self._candidate, switch=self.switch, any_serving=lambda: old_process),
            checks=Mock(run_in=self.stages["checks"]),
            registration=Mock(request_for=lambda _: RegisterAppRequest(), announce_reload=self.stages["catalog"]),
            check_timeout_s=1,
        )

    async def reload(self, *, checks_health: bool = True) -> None:
        async for _ in self.reloader.reload(Deployment(), grace_s=0, checks_health=checks_health):
            pass

    @contextmanager
    def _candidate(self, environment: AppEnvironment) -> Iterator[Mock]:
        process = Mock(errors=self.new_errors, start=self.stages["hooks"])
        self.candidates.append(environment)
        try:
            yield Mock(load=self.stages["import"], start=self.stages["hooks"], first_process=process)
        finally:
            self.candidates.remove(environment)


@pytest.fixture
def instance() -> Instance:
    return Instance()


async def take_a_minute(*_: object, **__: object) -> None:
    await asyncio.sleep(60)


@pytest.mark.parametrize("fault", [ConfigError(["broken"]), take_a_minute], ids=["fails", "is cancelled"])
@pytest.mark.parametrize("stage", ["import", "hooks", "checks", "catalog"])
async def test_an_unfinished_reload_only_discards_the_new_version(
    instance: Instance, stage: str, fault: object
) -> None:
    """The old one keeps getting every attempt."""
    instance.stages[stage].side_effect = fault
    with pytest.raises((ConfigError, TimeoutError)):
        await asyncio.wait_for(instance.reload(), timeout=1)
    instance.switch.assert_not_called()
    instance.on_reloaded.assert_not_called()
    assert not instance.candidates
    assert not instance.reloader.is_loading


async def test_a_cancellation_cannot_split_the_switch(instance: Instance) -> None:
    """The instance would otherwise offer the old tasks to the new processes."""
    reloading = asyncio.create_task(instance.reload())
    instance.switch.side_effect = lambda *_: reloading.cancel()
    await asyncio.wait([reloading])
    instance.on_reloaded.assert_called_once()


async def test_one_reload_runs_at_a_time(instance: Instance) -> None:
    """A trial runs beside it."""
    instance.stages["hooks"].side_effect = take_a_minute
    loading = asyncio.gather(instance.reload(), instance.reload(), instance.reloader.try_release(Deployment(), None))
    await asyncio.sleep(1)
    assert [each.is_trial for each in instance.candidates] == [False, True]
    await loading
    assert instance.switch.call_count == 2


async def test_a_trial_changes_nothing_that_serves(instance: Instance) -> None:
    """It ends after the health checks."""
    await instance.reloader.try_release(Deployment(), None)
    instance.stages["checks"].assert_awaited_once()
    instance.stages["catalog"].assert_not_called()
    instance.switch.assert_not_called()
    assert not instance.reloader.is_loading


async def test_a_check_that_only_the_new_version_fails_stops_it_unless_forced(instance: Instance) -> None:
    """The error names only the exception's type, because its message may have a key."""
    instance.new_errors["database"] = CHECK_ERROR
    with pytest.raises(ConfigError, match=r"database failed: ConnectError$"):
        await instance.reload()
    await instance.reload(checks_health=False)
    instance.switch.assert_called_once()


async def test_a_check_that_both_versions_fail_stops_nothing(instance: Instance) -> None:
    """A fix must be deployable during a provider's outage."""
    instance.old_errors["database"] = CHECK_ERROR
    instance.new_errors["database"] = CHECK_ERROR
    await instance.reload()
    instance.switch.assert_called_once()
