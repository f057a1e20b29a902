"""Refuse a release that removes any task or pipeline, unless --remove-tasks confirms it.

Many projects call their app `my_agent:app`, and nothing tells another project from a new version of this one. The
confirmation is an option and not a prompt, so that a CI job neither hangs nor differs from a terminal. `--force` does
not imply it, because a CI job may always pass that.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.api import records
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.release_pb2 import ROLLOUT_STATE_FAILED, ROLLOUT_STATE_LOADING, Deployment, InstanceRollout
from coordinator.apps.deployments.history import is_deployed


@dataclass(frozen=True, slots=True)
class RemovedTasks:
    """What an app defines now, and a release may no longer."""

    names: list[str]
    """The tasks and pipelines, sorted."""
    is_certain: bool = True
    """False if the release has not been imported, so that it may remove any of them."""

    @property
    def warning(self) -> str:
        """One sentence with all the names, or "" if there are none."""
        if not self.names:
            return ""
        listed = ", ".join(self.names)
        if self.is_certain:
            return f"this release removes the task(s) {listed}"
        return f"this release has not been imported, so it may remove any of the task(s) {listed}"

    def refusal(self, *, is_confirmed: bool) -> str:
        """Return why the release may not become current, or ""."""
        if is_confirmed or not self.names:
            return ""
        return f"{self.warning}; check the directory and the cluster, or confirm with --remove-tasks"


def find_removed(
    *,
    current: Deployment,
    catalog: records.Catalog,
    instances: Sequence[InstanceRollout],
    planned_archive_hash: str,
    planned: Catalog | None,
) -> RemovedTasks:
    """Compare what an app defines now with a planned release. `planned` is None if that has not been imported."""
    keeps_files = planned_archive_hash == current.release.archive_hash
    defined = _defined_names(current, catalog)
    if planned is None:
        return RemovedTasks([]) if keeps_files else RemovedTasks(sorted(defined), is_certain=False)
    # An instance that is behind keeps tasks in the catalog whose removal has been confirmed. The reload or the variable
    # that repairs it must not be refused for those.
    is_changing_over = any(each.state in (ROLLOUT_STATE_LOADING, ROLLOUT_STATE_FAILED) for each in instances)
    if keeps_files and planned_archive_hash and is_changing_over:
        return RemovedTasks([])
    return RemovedTasks(sorted(defined - {*planned.tasks, *planned.pipelines}))


def _defined_names(current: Deployment, catalog: records.Catalog) -> set[str]:
    tasks = [each for each in catalog.tasks.values() if each.app == current.app]
    # The catalog keeps the tasks of a pool without instances, even after a release has removed that pool.
    has_proved_pools = is_deployed(current.release) and not current.release.is_forced
    gone = {each.name for each in tasks if has_proved_pools and each.pool not in current.release.pools}
    pipelines = [each for each in catalog.pipelines.values() if each.app == current.app]
    gone |= {each.name for each in pipelines if any(stage.task in gone for stage in each.stages)}
    return ({each.name for each in tasks} | {each.name for each in pipelines}) - gone
