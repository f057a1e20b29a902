"""Which instances get tasks while they have different releases."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.drivers.owner import Fleet

APP = "shop:app"


@pytest.fixture
def fleet() -> Fleet:
    """Release 2 is current, and instance `new` has it, with one slot."""
    fleet = Fleet()
    fleet.catalog.releases[APP] = 2
    fleet.deploy()
    fleet.attach("new", slots=1, app=APP, app_version="b", release=2, next_release=2)
    return fleet


def test_an_instance_that_is_behind_works_only_if_the_pool_has_no_other(fleet: Fleet) -> None:
    """A task rather waits for a slot with the current code."""
    fleet.attach("old", slots=5, app=APP, app_version="a", release=1, next_release=1)
    first = fleet.submit()
    second = fleet.submit()
    assert fleet.holder(first) == "new"
    assert len(fleet.assigned) == 1
    fleet.kill("new")
    fleet.wait(1)
    assert fleet.holder(second) == "old"


def test_an_instance_keeps_working_while_it_changes_over_with_the_others(fleet: Fleet) -> None:
    """Otherwise the first one to finish would get the whole pool's load."""
    fleet.attach("old", slots=1, app=APP, app_version="a", release=1, next_release=2)
    assert {fleet.holder(fleet.submit()) for _ in range(2)} == {"old", "new"}


def test_an_instance_gains_nothing_by_claiming_a_later_release(fleet: Fleet) -> None:
    """Only the masters say which one is current."""
    fleet.attach("liar", slots=1, app=APP, app_version="c", release=99, next_release=99)
    assert {fleet.holder(fleet.submit()) for _ in range(2)} == {"liar", "new"}


@pytest.mark.parametrize(
    "difference",
    [{"release": 1}, {"app": "blog:app"}, {"slots": 0}, {"names": ["chat"]}, {"is_dedicated": True}],
    ids=["still loading", "another app", "takes no tasks", "lacks the handler", "only for P0"],
)
def test_old_code_runs_what_the_current_release_cannot(fleet: Fleet, difference: dict[str, Any]) -> None:
    """An instance is passed over only for one that could run the task with that release now."""
    status: dict[str, Any] = {"app": APP, "app_version": "b", "release": 2, "next_release": 2}
    fleet.attach("new", **(status | difference))
    fleet.attach("old", slots=2, app=APP, app_version="a", release=1, next_release=1)
    assert fleet.states(fleet.submit(), fleet.submit()) == "running running"
