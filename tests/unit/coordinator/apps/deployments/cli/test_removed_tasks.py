"""Which tasks a release removes."""

from collections.abc import Sequence

import pytest

from coordinator.api import records
from coordinator.api.v1 import release_pb2
from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition
from coordinator.api.v1.release_pb2 import Deployment, InstanceRollout, Release
from coordinator.apps.deployments.cli.removed_tasks import RemovedTasks, find_removed

TASKS = (
    records.TaskDefinition(name="order", app="shop:app", pool="chat"),
    records.TaskDefinition(name="refund", app="shop:app", pool="billing"),
    records.TaskDefinition(name="brief", app="news:app", pool="chat"),
)
CURRENT = Release(number=1, archive_hash="current", pools=["billing", "chat"])


def find(
    planned: list[str] | None,
    *,
    app: str = "shop:app",
    files: str = "new",
    current: Release = CURRENT,
    instances: Sequence[InstanceRollout] = (),
) -> RemovedTasks:
    definitions = Catalog(tasks={name: TaskDefinition(name=name) for name in planned or ()})
    return find_removed(
        current=Deployment(app=app, release=current),
        catalog=records.Catalog(tasks={task.name: task for task in TASKS}),
        instances=instances,
        planned_archive_hash=files,
        planned=None if planned is None else definitions,
    )


@pytest.mark.parametrize(
    ("app", "planned", "removed"),
    [
        pytest.param("shop:app", ["order", "refund", "track"], [], id="an added task"),
        pytest.param("shop:app", ["order"], ["refund"], id="one task stays"),
        pytest.param("shop:app", ["order", "repay"], ["refund"], id="a renamed task"),
        pytest.param("news:app", [], ["brief"], id="the last task"),
        pytest.param("new:app", ["greet"], [], id="the first release"),
    ],
)
def test_any_removal_needs_a_confirmation(app: str, planned: list[str], removed: list[str]) -> None:
    """Another app's tasks do not count."""
    found = find(planned, app=app)
    assert found == RemovedTasks(removed)
    assert bool(found.refusal(is_confirmed=False)) == bool(removed)
    assert not found.refusal(is_confirmed=True)


def test_files_that_were_not_imported_may_remove_every_task() -> None:
    """The current files do not, so a key can be replaced from any machine."""
    assert find(None) == RemovedTasks(["order", "refund"], is_certain=False)
    assert not find(None, files="current").names
    assert not find(None, app="new:app").names


def test_an_instance_that_is_behind_does_not_block_its_repair() -> None:
    """It still has a task that the current release has removed. Otherwise, a variable has removed that task."""
    behind = [InstanceRollout(state=release_pb2.ROLLOUT_STATE_FAILED)]
    assert not find(["order"], files="current", instances=behind).names
    assert find(["order"], files="current").names == ["refund"]
    assert find(["order"], instances=behind).names == ["refund"]


def test_a_removed_pool_is_confirmed_only_once() -> None:
    """Its tasks stay in the catalog if it had no instance. A forced release may list too few pools."""
    current = Release(number=2, archive_hash="current", pools=["chat"])
    assert not find(["order"], current=current).names
    current.is_forced = True
    assert find(["order"], current=current).names == ["refund"]
