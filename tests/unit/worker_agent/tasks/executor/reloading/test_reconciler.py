"""An instance converges on its app's current release."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.release_pb2 import Deployment, Release
from coordinator.apps.deployments.client import RELOAD_TIMEOUT_S
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.errors import ConfigError
from tests.support.fakes.releases import FakeReleases
from worker_agent.tasks.executor.reloading.reconciler import RETRY_S_MAX, ReleaseReconciler

APP = "shop:app"
LOAD_S = 5.0


def deployment(number: int, *, time_ms: int, is_forced: bool = False) -> Deployment:
    release = Release(number=number, archive_hash=f"hash {number}", deployed_unix_ms=time_ms, is_forced=is_forced)
    return Deployment(app=APP, release=release)


FIRST = deployment(1, time_ms=100)
SECOND = deployment(2, time_ms=200)
THIRD = deployment(3, time_ms=300)


def environment_of(deployment: Deployment) -> Mock:
    return Mock(deployment=deployment, variables={"RELEASE": str(deployment.release.number)})


class Instance:
    """A reconciler whose reloads take `load_s`, and fail for the deployments in `broken`."""

    def __init__(self) -> None:
        self.masters = FakeReleases()
        self.store = AsyncMock(keepers=[], use=nullcontext)
        self.load_s = LOAD_S
        self.broken: list[Deployment] = []
        self.loaded: list[Deployment] = []
        self.checked: list[Deployment] = []
        self.was_connected = True
        self.reconciler = ReleaseReconciler(
            WorkerSettings(app=APP),
            Mock(master_connections=self.masters, task_router=Mock(catalog=self.masters)),
            store=self.store,
            source=Mock(open=lambda deployment: nullcontext(environment_of(deployment))),
            reloader=Mock(reload=self._reload),
            was_connected_at=lambda _: self.was_connected,
            on_change=Mock(),
        )
        self.following: asyncio.Task[None] | None = None

    async def begin(self, deployment: Deployment, *, is_on_hold: bool = False) -> None:
        """Make a deployment current, and return while it is loading."""
        self.following = self.following or asyncio.create_task(self.reconciler.run())
        await self.masters.deploy(deployment, is_on_hold=is_on_hold)

    async def deploy(self, deployment: Deployment, *, is_on_hold: bool = False) -> None:
        """Make a deployment current, and wait for the outcome."""
        await self.begin(deployment, is_on_hold=is_on_hold)
        await wait_for_retry()

    async def _reload(self, deployment: Deployment, *, grace_s: float, checks_health: bool) -> AsyncIterator[None]:
        yield
        await asyncio.sleep(self.load_s)
        if deployment in self.broken:
            raise ConfigError(["ImportError"])
        if checks_health:
            self.checked.append(deployment)
        self.loaded.append(deployment)
        self.reconciler.note_loaded(environment_of(deployment))


async def wait_for_retry() -> None:
    await asyncio.sleep(2 * (RETRY_S_MAX + LOAD_S))


@pytest.fixture
async def instance(virtual_time: None, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Instance]:
    # Virtual time does not wait for the thread that compares a release with the disk.
    monkeypatch.setattr(f"{ReleaseReconciler.__module__}.in_thread", AsyncMock(return_value=False))
    instance = Instance()
    yield instance
    if instance.following:
        instance.following.cancel()
        with pytest.raises(asyncio.CancelledError):
            await instance.following


@pytest.mark.parametrize("broken", [[], [FIRST]], ids=["loads", "fails"])
async def test_a_starting_instance_settles_when_its_load_ends(instance: Instance, broken: list[Deployment]) -> None:
    """It offers no slot until then."""
    instance.broken = broken
    await instance.begin(FIRST)
    assert not instance.reconciler.has_settled.is_set()
    await asyncio.sleep(LOAD_S)
    assert instance.reconciler.has_settled.is_set()


@pytest.mark.parametrize(("was_connected", "next_number"), [(True, 2), (False, 1)])
async def test_only_an_instance_that_missed_the_deployment_stops_serving_to_load_it(
    instance: Instance, was_connected: bool, next_number: int
) -> None:
    """The others all load at once, so the pool needs them."""
    await instance.deploy(FIRST)
    instance.was_connected = was_connected
    await instance.begin(SECOND)
    assert instance.reconciler.is_catching_up != was_connected
    assert instance.reconciler.next_number == next_number


async def test_a_failed_load_is_repeated_until_it_succeeds(instance: Instance) -> None:
    """The old code stays meanwhile, and counts as behind every release."""
    await instance.deploy(FIRST)
    instance.broken = [SECOND]
    await instance.deploy(SECOND)
    assert instance.loaded == [FIRST]
    assert instance.reconciler.failed_number == 2
    assert instance.reconciler.number == instance.reconciler.next_number == 0

    instance.broken = []
    await wait_for_retry()
    assert instance.reconciler.number == 2


async def test_a_load_that_hangs_fails(instance: Instance) -> None:
    """The operator is told where to look."""
    instance.load_s = 2 * RELOAD_TIMEOUT_S
    await instance.begin(FIRST)
    await asyncio.sleep(RELOAD_TIMEOUT_S)
    assert "startup hooks" in instance.reconciler.error


async def test_a_later_deployment_cancels_a_load(instance: Instance) -> None:
    """A rollback must not wait for the release that it replaces."""
    await instance.begin(FIRST)
    await instance.deploy(SECOND)
    assert instance.loaded == [SECOND]


async def test_an_outage_is_not_blamed_on_the_release(instance: Instance) -> None:
    """The instance loads it when the masters return."""
    instance.masters.is_down = True
    await instance.deploy(FIRST)
    assert not instance.reconciler.error
    instance.masters.is_down = False
    await wait_for_retry()
    assert instance.loaded == [FIRST]


async def test_a_release_that_is_newer_than_the_backup_stays_until_the_hold_ends(instance: Instance) -> None:
    """Until then, the operator may still deploy it again."""
    await instance.deploy(SECOND)
    await instance.deploy(FIRST, is_on_hold=True)
    assert instance.loaded == [SECOND]
    await instance.deploy(FIRST)
    assert instance.loaded == [SECOND, FIRST]


async def test_a_number_that_repeats_after_a_restore_is_another_release(instance: Instance) -> None:
    """Their times tell them apart."""
    second_again = deployment(2, time_ms=900)
    await instance.deploy(SECOND)
    await instance.deploy(FIRST, is_on_hold=True)
    await instance.deploy(second_again, is_on_hold=True)
    assert instance.loaded == [SECOND, second_again]


async def test_health_checks_guard_every_load_but_the_first_and_a_forced_one(instance: Instance) -> None:
    """At the first, there is no working version to protect."""
    await instance.deploy(FIRST)
    await instance.deploy(deployment(2, time_ms=200, is_forced=True))
    await instance.deploy(THIRD)
    assert instance.checked == [THIRD]


async def test_the_serving_release_is_kept_for_a_restart(instance: Instance) -> None:
    """One that has failed does not replace it."""
    instance.broken = [SECOND]
    await instance.deploy(FIRST)
    await instance.deploy(SECOND)
    instance.store.save_deployment.assert_awaited_once_with(FIRST)
    (keeper,) = instance.store.keepers
    assert keeper() == [FIRST.release.archive_hash]


async def test_without_masters_a_worker_starts_with_its_saved_release(instance: Instance) -> None:
    """That needs an intact archive."""
    instance.store.load_deployment.return_value = FIRST
    instance.masters.is_down = True
    assert await instance.reconciler.choose_first() == FIRST
    instance.store.read.return_value = None
    assert await instance.reconciler.choose_first() is None


async def test_an_outdated_saved_release_starts_only_if_the_current_one_fails(instance: Instance) -> None:
    """The pool may have no other instance."""
    instance.store.load_deployment.return_value = FIRST
    instance.broken = [SECOND]
    await instance.masters.deploy(SECOND)
    assert await instance.reconciler.choose_first() is None
    await instance.deploy(SECOND)
    assert instance.loaded == [FIRST]


async def test_a_cron_job_gets_the_current_release(instance: Instance) -> None:
    """That holds while the instance still serves an earlier one."""
    await instance.deploy(FIRST)
    await instance.begin(SECOND)
    async with instance.reconciler.job_variables() as variables:
        assert variables == {"RELEASE": "2"}
