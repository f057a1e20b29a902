"""What a task's page shows of its arguments and its question, and what its form sends."""

from __future__ import annotations

from unittest.mock import AsyncMock

from coordinator.api.v1.task_pb2 import ReadJournalResponse, TaskInfo
from tests.unit.coordinator.ui.test_pages import render_path


def cluster_with(task: TaskInfo) -> AsyncMock:
    cluster = AsyncMock()
    cluster.task_router.stages.return_value = [task]
    cluster.task_router.read_journal.return_value = ReadJournalResponse()
    return cluster


async def test_the_arguments_lack_the_list_of_unset_fields() -> None:
    task = TaskInfo(id="x", arguments='{"trip":{"city":"Tromsø","day":null},"$unset":{"trip":{"day":true}}}')
    page = await render_path("/tasks/{id}", cluster_with(task))
    assert "Tromsø" in page
    assert "$unset" not in page
