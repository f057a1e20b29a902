"""A deployment is one compare-and-set on its app's row."""

import pytest

from coordinator.api.v1.release_pb2 import AddRelease, Release
from coordinator.apps.deployments.machine import current_release, history_of
from coordinator.common.model import WallMs
from coordinator.fleet.tasks.catalog import RELEASE_NUMBERS
from tests.support.drivers.machine import MachineDriver

APP = "shop:app"


@pytest.fixture
def driver() -> MachineDriver:
    """Ann has deployed release 1."""
    driver = MachineDriver()
    driver.accept(add_release=AddRelease(app=APP, release=Release(number=1, deployed_by="ann"), variables=b"old"))
    return driver


@pytest.mark.parametrize("number", [0, 1, 3])
def test_only_the_successor_of_the_current_release_is_accepted(driver: MachineDriver, number: int) -> None:
    """Any other was planned from another state, and would undo a colleague's changes."""
    refusal = driver.refuse(add_release=AddRelease(app=APP, release=Release(number=number)))
    assert "ann has deployed release 1" in refusal.message


def test_the_catalog_gets_the_current_number_of_each_app(driver: MachineDriver) -> None:
    """That is how the instances learn of a deployment."""
    driver.accept(add_release=AddRelease(app=APP, release=Release(number=2)))
    driver.accept(add_release=AddRelease(app="blog:app", release=Release(number=1)))
    assert dict(RELEASE_NUMBERS.of(driver.state)) == {APP: 2, "blog:app": 1}


def test_release_times_increase_although_the_clock_steps_back(driver: MachineDriver) -> None:
    """An instance identifies a release by its time."""
    driver.time_ms = WallMs(driver.time_ms - 60_000)
    driver.accept(add_release=AddRelease(app=APP, release=Release(number=2)))
    first, second = history_of(driver.state, APP).releases
    assert second.deployed_unix_ms > first.deployed_unix_ms


def test_a_new_release_is_never_marked_as_rolled_back(driver: MachineDriver) -> None:
    """The caller may have copied an old record."""
    driver.accept(add_release=AddRelease(app=APP, release=Release(number=2, is_rolled_back=True)))
    assert not current_release(history_of(driver.state, APP)).is_rolled_back


def test_a_deployment_replaces_all_variables(driver: MachineDriver) -> None:
    """Otherwise the last one could not be removed."""
    driver.accept(add_release=AddRelease(app=APP, release=Release(number=2)))
    assert not history_of(driver.state, APP).variables
