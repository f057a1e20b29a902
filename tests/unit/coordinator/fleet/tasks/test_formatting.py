"""How `clusterctl tasks show` presents a task's arguments."""

from __future__ import annotations

import pytest

from coordinator.api.records import TaskInfo
from coordinator.features.blobs.reference import Reference
from coordinator.fleet.tasks.cli.formatting import task_text, task_to_plain
from coordinator.fleet.tasks.history import Overview


def test_the_list_of_unset_fields_is_hidden() -> None:
    task = TaskInfo(arguments='{"trip":{"city":"Tromsø","day":null},"$unset":{"trip":{"day":true}}}')
    assert '{"trip":{"city":"Tromsø","day":null}}' in task_text(task, Overview())
    assert task_to_plain(task)["arguments"] == {"trip": {"city": "Tromsø", "day": None}}


@pytest.mark.parametrize("arguments", ['{"note": {"$unset": 1.10}}', str(Reference("a" * 32, 5_000_000))])
def test_other_arguments_are_shown_as_they_are_stored(arguments: str) -> None:
    assert arguments in task_text(TaskInfo(arguments=arguments), Overview())
