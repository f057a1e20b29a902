"""Which tasks a release removes, and whether those are all."""

import pytest

from coordinator.api import records
from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition
from coordinator.cli.deploy.removed_tasks import RemovedTasks

BUILT_IN = "channels.telegram.receive"
TASKS = (
    records.TaskDefinition(name="order", app="shop:app"),
    records.TaskDefinition(name="refund", app="shop:app"),
    records.TaskDefinition(name=BUILT_IN, app="shop:app", traits=records.TaskTraits(has_own_line=True)),
    records.TaskDefinition(name="brief", app="news:app"),
)


@pytest.mark.parametrize(
    ("app", "planned", "removed", "is_every_task"),
    [
        pytest.param("shop:app", ["order", BUILT_IN], ["refund"], False, id="one task stays"),
        pytest.param("shop:app", [BUILT_IN], ["order", "refund"], True, id="another project with the same channel"),
        pytest.param("news:app", [], ["brief"], True, id="no task"),
        pytest.param("new:app", ["greet"], [], False, id="the first release"),
    ],
)
def test_only_the_apps_own_tasks_count(app: str, planned: list[str], removed: list[str], is_every_task: bool) -> None:
    """Neither another app's tasks nor the built-in ones make a release look like the same project."""
    current = records.Catalog(tasks={task.name: task for task in TASKS})
    definitions = Catalog(tasks={name: TaskDefinition(name=name) for name in planned})
    assert RemovedTasks.find(app, current=current, planned=definitions) == RemovedTasks(app, removed, is_every_task)
