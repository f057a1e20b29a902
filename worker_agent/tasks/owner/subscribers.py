"""The subscribers of tasks and threads, and how they learn of a change. No I/O.

A subscriber is only told that something may have changed, and then pulls what is new. So a slow one costs no memory,
and a needless notification does no harm.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from coordinator.api.v1.task_pb2 import Task, TaskUpdate
from coordinator.common.model.errors import CoordinatorError, NotPrimary
from worker_agent.tasks.owner.store.tenant import Tenant


class Subscribers:
    """The subscribers of one shard. Each watches some *subjects*: task ids, or the `subscriber_key` of a thread."""

    def __init__(self) -> None:
        self.by_tenant: dict[Tenant, dict[str, dict[Subscriber, None]]] = {}
        """The subscribers, by tenant and then by the task id or thread key that they watch, oldest first.

        No inner dictionary is empty.
        """

    def watch(self, subscriber: Subscriber, subjects: set[str]) -> None:
        """Set the task ids and thread keys that a subscriber is notified about. An empty set unsubscribes it."""
        by_subject = self.by_tenant.setdefault(subscriber.tenant, {})
        for subject in subscriber.subjects - subjects:
            del by_subject[subject][subscriber]
            if not by_subject[subject]:
                del by_subject[subject]
        for subject in subjects - subscriber.subjects:
            by_subject.setdefault(subject, {})[subscriber] = None
        subscriber.subjects = subjects
        if not by_subject:
            del self.by_tenant[subscriber.tenant]

    def notify(self, tenant: Tenant, subject: str) -> None:
        """Tell the subscribers of a task or thread that it has changed."""
        if tenant in self.by_tenant:
            for subscriber in list(self.by_tenant[tenant].get(subject, ())):
                subscriber.on_change()

    def notify_output(self, tenant: Tenant, task_id: str) -> None:
        """Tell the subscribers of a task that it has new output."""
        if tenant in self.by_tenant:
            for subscriber in self.by_tenant[tenant].get(task_id, ()):
                subscriber.on_output()

    def of(self, tenant: Tenant) -> list[Subscriber]:
        """Return all subscribers of a tenant. One that watches several subjects is listed for each."""
        groups = self.by_tenant.get(tenant, {}).values()
        return [subscriber for group in groups for subscriber in group]

    def close(self) -> None:
        """End all subscriptions with NotPrimary, so that their clients reconnect to the shard's next owner."""
        for tenant in list(self.by_tenant):
            for subscriber in self.of(tenant):
                subscriber.abandon()


class Subscriber(ABC):
    """One client's subscription to a task or thread. It calls `wake(self)` whenever `pull` may have new data."""

    def __init__(self, subscribers: Subscribers, tenant: Tenant, wake: Callable[[Subscriber], None]) -> None:
        self.tenant = tenant
        self.subjects: set[str] = set()
        """The task ids and thread keys that this subscriber is notified about. Change it with `Subscribers.watch`."""
        self._subscribers = subscribers
        self._wake = wake
        self._is_ending = False
        """Whether the subscription has stopped reading. `_end` is set once the final record or error is durable."""
        self._end: Task | CoordinatorError | None = None

    @abstractmethod
    def on_change(self) -> None:
        """React to a change of the followed task or thread. Also call it once after construction."""

    def on_output(self) -> None:
        """React to new output."""
        self._wake(self)

    @abstractmethod
    def end_erased(self) -> None:
        """End the subscription, because the user is being erased."""

    @abstractmethod
    def pull(self, update: TaskUpdate) -> None:
        """Add the next page of new data to `update`, or the final record or error if the subscription has ended."""

    @property
    def has_ended(self) -> bool:
        """Whether `pull` gives the final record or an error."""
        return self._end is not None

    def wake(self) -> None:
        """Make the client's stream call `pull`, whether or not there is new data."""
        self._wake(self)

    def close(self) -> None:
        """Stop following."""
        self._subscribers.watch(self, set())
        self._is_ending = True

    def abandon(self) -> None:
        """End with NotPrimary, because the owner is discarded."""
        self._finish(NotPrimary("the task's shard has another owner now"))

    def _finish(self, end: Task | CoordinatorError) -> None:
        self.close()
        if self._end is None:
            self._end = end
            self._wake(self)
