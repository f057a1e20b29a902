"""The work that an owner asks of its host, because it needs I/O. jobs.py does it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from coordinator.api.v1.dispatch_pb2 import ChildRequest, Letter

if TYPE_CHECKING:
    from worker_agent.tasks.dispatcher.instances import AttachedInstance
    from worker_agent.tasks.owner.attempts import OwnerAttempt
    from worker_agent.tasks.owner.machine import Owner
    from worker_agent.tasks.owner.rows import Home


class CheckChild(NamedTuple):
    """Validate a child's arguments, and call `OwnerAttempt.on_child_checked`."""

    attempt: OwnerAttempt
    number: int
    child: ChildRequest


class Watch(NamedTuple):
    """Deliver a `watch` letter to another owner, and call `OwnerAttempt.on_watched`."""

    attempt: OwnerAttempt
    letter: Letter


class SendLetters(NamedTuple):
    """Deliver the pages of `letters.next_page` until there is none."""

    home: Home
    key_hash: int


class Recheck(NamedTuple):
    """Ask about the tasks that some tasks await. Wake those whose wait is over, and break cycles."""

    owner: Owner
    task_ids: list[str]


class VisitSchedule(NamedTuple):
    """Evaluate a schedule whose timer has fired; see `Scheduler.visit`."""

    home: Home
    name: str


class Probe(NamedTuple):
    """Find out whether a disconnected instance refuses connections, and then call `TaskNode.on_refused`."""

    instance: AttachedInstance


Job: TypeAlias = CheckChild | Watch | SendLetters | Recheck | VisitSchedule | Probe
