"""The state that all `Owner` objects of a worker share.

It refers to no `Owner`, so an owner's components cannot reach each other through it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import CorruptData
from coordinator.features.auth.keys.grants import Grants
from coordinator.fleet.tasks import model
from worker_agent.cluster.state.limits import Refusals
from worker_agent.cluster.state.writes import Overlay
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.owner.requests import Job


@dataclass
class OwnerContext:
    """The worker's dispatcher, keys, settings and catalog."""

    dispatcher: Dispatcher
    grants: Grants
    state_settings: StateSettings
    overlay: Overlay = field(default_factory=Overlay)
    """The pending writes to users' state, including those of the State API."""
    refusals: Refusals = field(default_factory=Refusals)
    operations: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))
    """The State API's count of operations by user. Each request and each message of an attempt adds one."""
    cluster_version: Callable[[], int] = lambda: CLUSTER_VERSION
    """Returns the cluster version. See `WorkerContext.cluster_version`."""
    catalog: Catalog = field(default_factory=Catalog)
    """The definitions of the deployed tasks, pipelines and pools. Change it with `TaskNode.set_catalog`."""
    delivery_tasks: dict[str, str] = field(default_factory=dict)
    """By thread id, the name of the task that sends the thread's events to its user through a channel."""
    jobs: list[Job] = field(default_factory=list)
    """The I/O work that the owners have requested. The driver starts these jobs and empties the list."""
    has_state_writes: bool = False
    """Whether an unsubmitted batch changes a user's state. If so, submit the batches before any other write."""
    wants_group_commit: bool = False
    """Whether, since the last tick, a task that was claimed ahead has ended before its start was durable.

    Commits are most of the cost of such tasks, and no slot waits for them.
    """
    corrupt: dict[str, CorruptData] = field(default_factory=dict)
    """By user id or system key, the error from reading its corrupt rows, which the owners then skip.

    An entry is added only if the shard has no other replica to take over.
    """
    time_reached_ms: int = 0
    """The latest time that the cluster's clock has shown before it was set back, or 0."""

    def __post_init__(self) -> None:
        self.clock = self.dispatcher.clock
        self.settings = self.dispatcher.settings
        self.hold = self.dispatcher.hold

    def new_task_id(self, submission: TaskSubmission) -> str:
        """Return the id of a task that the owner itself submits. Equal idempotency keys give equal ids."""
        return model.new_task_id(submission, self.grants.keys().task_id_key)
