"""The rule of the critical entrance: it starts only tasks of the class P0."""

from __future__ import annotations

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from coordinator.api.v1.task_pb2 import SubmitOutcome, TaskSubmission
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.router import TaskRouter


class CriticalRouter(TaskRouter):
    """A view of a router that refuses other classes. So do the views that are made from it."""

    def __init__(self, router: TaskRouter) -> None:
        vars(self).update(vars(router))

    async def submit(self, submission: TaskSubmission) -> SubmitOutcome:
        catalog = await self.catalog.get(lambda each: model.defines_all(each, [submission]))
        priority = submission.priority or model.declared_priority(catalog, submission.name)
        priority = max(priority, self._priority_max) if priority else priority  # A token may lower the class.
        # The owner has the error for an unknown task.
        if priority != TASK_PRIORITY_P0 and model.defines_all(catalog, [submission]):
            raise InvalidRequest(
                f"the critical entrance takes only the class P0, and task {submission.name!r} would not run in it; "
                "use the gateway's ordinary port, without the header X-Critical"
            )
        return await super().submit(submission)
