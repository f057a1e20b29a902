"""The work that an owner asks of its host, because it needs I/O. jobs.py does it.

A job is dropped with its owner. The next owner finds in the rows what is still to do.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from coordinator.api.v1.dispatch_pb2 import ChildRequest, OutboxMessage
from coordinator.api.v1.thread_pb2 import ThreadSearch
from worker_agent.tasks.dispatcher.instances import AttachedInstance
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.tenant import Shard, Tenant


class CheckChild(NamedTuple):
    """Validate a child's arguments, and call `Children.on_checked`."""

    attempt: OwnerAttempt
    number: int
    """The number of the attempt's request."""
    child: ChildRequest


class Watch(NamedTuple):
    """Ask another owner for an awaited task's outcome (a `watch` message), and call `Awaits.on_watched`."""

    attempt: OwnerAttempt
    message: OutboxMessage


class Search(NamedTuple):
    """Answer an attempt's request with a page of a search of its user's threads."""

    attempt: OwnerAttempt
    number: int
    search: ThreadSearch


class SendOutbox(NamedTuple):
    """Deliver a tenant's stored outbox messages to the owner of `key_hash`, until none is left."""

    tenant: Tenant
    key_hash: int


class Recheck(NamedTuple):
    """Poll the tasks that `task_ids` await. Wake each waiter whose awaited task has ended, and break deadlocks."""

    shard: Shard
    task_ids: list[str]


class VisitSchedule(NamedTuple):
    """Evaluate a schedule whose timer has fired; see `Scheduler.visit`."""

    tenant: Tenant
    name: str


class RewindSchedules(NamedTuple):
    """Evaluate every schedule of a shard again, because the clock was set back."""

    shard: Shard


class Probe(NamedTuple):
    """Find out whether a disconnected instance refuses connections, and then call `TaskNode.on_refused`."""

    instance: AttachedInstance


Job: TypeAlias = CheckChild | Watch | Search | SendOutbox | Recheck | VisitSchedule | RewindSchedules | Probe
