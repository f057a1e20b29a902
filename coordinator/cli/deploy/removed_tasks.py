"""Name the tasks that a release removes, and refuse one that removes all of them unless that is confirmed.

Many projects call their app `my_agent:app`, so a release that keeps no task is probably another project's. The
confirmation is an option and not a prompt, so that a pipeline neither hangs nor differs from a terminal. `--force` does
not imply it, because a pipeline may always pass that.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.api import records
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.cli.deploy.options import RolloutOptions


@dataclass(frozen=True, slots=True)
class RemovedTasks:
    """What an app defines now, and would no longer."""

    app: str
    names: list[str]
    """The tasks and pipelines, sorted."""
    is_every_task: bool

    @classmethod
    def find(cls, app: str, *, current: records.Catalog, planned: Catalog) -> RemovedTasks:
        """Compare the cluster's catalog with the definitions of a release."""
        tasks = [each for each in current.tasks.values() if each.app == app]
        pipelines = [each for each in current.pipelines.values() if each.app == app]
        defined = {each.name for each in tasks} | {each.name for each in pipelines}
        removed = {name for name in defined if name not in planned.tasks and name not in planned.pipelines}
        # The built-in tasks of channels and connections have the same names in every project.
        own = {each.name for each in tasks if not each.traits.has_own_line}
        return cls(app, sorted(removed), is_every_task=bool(own) and own <= removed)

    @property
    def warning(self) -> str:
        """One sentence with all the names, or "" if there are none."""
        return f"this release removes the task(s) {', '.join(self.names)}" if self.names else ""

    def refusal(self, options: RolloutOptions) -> str:
        """Return why the release may not become current, or ""."""
        if not self.is_every_task or options.replaces_all_tasks:
            return ""
        return (
            f"this release keeps none of the tasks of {self.app}, so it may be another project's; "
            "check the directory and the cluster, or confirm with --replace-all-tasks"
        )
