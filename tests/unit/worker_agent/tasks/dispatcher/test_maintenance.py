"""An instance in maintenance gets only the tasks that no other can run."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.drivers.owner import Fleet


def test_a_task_waits_for_another_instance_while_there_is_one() -> None:
    """Maintenance of most instances causes no panic mode."""
    fleet = Fleet()
    fleet.attach("a", slots=1)
    fleet.attach("b", slots=5, is_in_maintenance=True)
    fleet.attach("c", slots=5, is_in_maintenance=True)
    first = fleet.submit()
    second = fleet.submit()
    assert fleet.holder(first) == "a"
    assert len(fleet.assigned) == 1
    fleet.kill("a")
    fleet.wait(1)
    assert fleet.holder(second) in ("b", "c")


@pytest.mark.parametrize(
    "difference", [{"slots": 0}, {"names": ["chat"]}, {"is_dedicated": True}, {"is_draining": True}], ids=str
)
def test_it_runs_what_the_others_cannot(difference: dict[str, Any]) -> None:
    """Another instance counts only if it could run this task."""
    fleet = Fleet()
    fleet.attach("a", **difference)
    fleet.attach("b", is_in_maintenance=True)
    assert fleet.holder(fleet.submit()) == "b"
