"""What a dispatcher knows of a task, and what it needs from the task's owner. No I/O.

Invariant: a task's phase changes only through `Pool.move`, and its `lane_key` never changes while it is READY.
"""

from __future__ import annotations

import enum
import sys
from dataclasses import dataclass
from typing import Protocol

from msgspec import Struct

from coordinator.api.v1.task_pb2 import Task
from coordinator.fleet.tasks.model import CLASSES, DEFAULT_STAGE_BUFFER, Priority


class Phase(enum.IntEnum):
    """The scheduling state of a task that is in memory."""

    DELAYED = enum.auto()
    """Waiting for the delay between two attempts to pass."""
    SERIAL = enum.auto()
    """Waiting for an earlier serial task of the same user."""
    THROTTLED = enum.auto()
    """Held back because similar tasks of its user were throttled; see throttles.py."""
    STALLED = enum.auto()
    """Held back because its shard's writes are not becoming durable."""
    HELD = enum.auto()
    """Held back because its user is suspended."""
    WAKING = enum.auto()
    """Held back until a resident of its user is ready."""
    READY = enum.auto()
    SUSPENDED = enum.auto()
    """Waiting for a child, or paused."""
    RUNNING = enum.auto()
    TAKEN = enum.auto()
    """Reserved by a running task through `ctx.take_pending`."""


HELD_PHASES = (Phase.DELAYED, Phase.SERIAL, Phase.THROTTLED, Phase.STALLED, Phase.HELD, Phase.WAKING)
"""The phases in which a task is queued, but a free slot would not start it."""


@dataclass(slots=True)
class RunTiming:
    """The timing of a *run*, from which `Forecast` learns how long a handler takes.

    A run is one attempt. For a task with a deadline, it also spans the attempts that follow suspensions.
    """

    started_ms: int
    slot_ms: int = 0
    """Milliseconds spent in slots by the run's ended attempts, and by the descendants that continued the run."""
    continuations: int = 0
    """How often the task or a descendant has gone to the front of its class to continue this run."""


class Source(Protocol):
    """The owner of some tasks, as the dispatcher sees it."""

    is_stalled: bool
    """Whether the owner's writes are not becoming durable, so that a new attempt would hold a slot without running."""

    def start(self, entry: QueueEntry, instance_id: str) -> None:
        """Begin an attempt of a ready task on an instance, which must be connected and serve the task's pool."""

    def claim_ahead(self, entry: QueueEntry) -> None:
        """Prepare a ready task, so that `start` need not wait for a commit. The task stays READY."""

    def expire(self, entry: QueueEntry, error: str = "") -> None:
        """End a waiting task that is out of time."""

    def resume(self, entry: QueueEntry, version: str = "") -> None:
        """Try a paused task again now, on an instance with this version of the app if there is one."""

    def park(self, entry: QueueEntry) -> None:
        """Take a ready task out of its queue until the owner is no longer stalled."""

    def has_tasks_behind(self, entry: QueueEntry) -> bool:
        """Return whether other serial tasks wait for a task."""


class LaneKey(Struct, frozen=True):
    """Identifies a *lane*: a queue of ready tasks that have the same class and can run on the same instances.

    `QueueEntry` describes the fields.
    """

    priority: Priority
    name: str
    stage: str
    is_admitted: bool
    is_continuation: bool
    is_in_outage: bool
    version: str
    instance_id: str


class QueueEntry:
    """The fields of a queued or running task that scheduling needs."""

    __slots__ = (
        "continues",
        "due_ms",
        "excused_on",
        "expires_ms",
        "failed_on",
        "has_deadline",
        "has_run",
        "id",
        "instance_id",
        "is_admitted",
        "is_in_outage",
        "is_resident",
        "may_claim_ahead",
        "memory_mb",
        "name",
        "next_buffer",
        "next_stage",
        "owner",
        "phase",
        "pool",
        "priority",
        "queue",
        "run",
        "sequence",
        "serves_turn",
        "stage",
        "user",
        "version",
    )  # fmt: skip

    def __init__(self, task: Task, owner: Source) -> None:
        self.owner = owner
        self.phase: Phase | None = None
        """The task's scheduling state, or None while the task is not in memory."""

        # Copied from the task. The strings are interned, because a long backlog repeats them.
        self.id = task.id
        self.name = sys.intern(task.name)
        self.user = sys.intern(task.user)
        self.pool = sys.intern(task.pool)
        self.priority = task.priority
        """The task's priority class. A lower number is more urgent."""
        self.queue = CLASSES[task.priority].queue
        self.sequence = task.sequence
        self.due_ms = task.due_unix_ms
        self.expires_ms = task.expires_unix_ms
        self.has_deadline = task.has_deadline
        self.has_run = bool(task.attempts)
        self.is_resident = task.resident_memory_mb > 0
        """Whether it runs a resident program, and so needs memory instead of a slot."""
        self.memory_mb = task.resident_memory_mb

        # Where and when it may run.
        self.failed_on: tuple[str, ...] = ()
        """The ids of the instances on which the task's latest consecutive attempts failed, newest last."""
        self.excused_on: tuple[str, ...] = ()
        """The ids of the instances where the task failed without the balancer counting that against them.

        If a retry succeeds, those failures are counted after all.
        """
        self.is_in_outage = False
        self.version = ""
        """The app version to try a paused task on."""
        self.instance_id = ""
        """The only instance that may run it, because its resident is there."""

        # Its place in a pipeline.
        self.stage = ""
        """The name of its stage, as PIPELINE/INDEX, or empty for a plain task."""
        self.next_stage = ""
        self.next_buffer = 0
        """The size of the next stage's buffer."""
        if task.HasField("pipeline"):
            pipeline = task.pipeline.definition
            index = task.pipeline.stage
            self.stage = sys.intern(f"{pipeline.name}/{index}")
            if index + 1 < len(pipeline.stages):
                self.next_stage = sys.intern(f"{pipeline.name}/{index + 1}")
                self.next_buffer = pipeline.stages[index + 1].buffer or DEFAULT_STAGE_BUFFER

        # For admission.py.
        self.is_admitted = False
        """Whether it is a turn that has waited for admission, and has not started yet."""
        self.serves_turn = False
        """Whether the task is a turn that was admitted, started or not, or a descendant of one with the same user."""

        # For lookahead.py.
        self.may_claim_ahead = True
        """False once this owner has been asked to claim it ahead, or has found such a claim."""

        # For deadlines.py.
        self.run: RunTiming | None = None
        self.continues: RunTiming | None = None
        """The run that this task continues, which lets it go first in its class: an ancestor's run, or its own after a
        wait."""

    def mark_admitted(self) -> None:
        """Make it a turn that has passed admission control."""
        self.is_admitted = True
        self.serves_turn = True

    @property
    def lane_key(self) -> LaneKey:
        """The key of the lane (the queue of similar ready tasks) in which the task waits for a slot."""
        return LaneKey(
            priority=self.priority,
            name=self.name,
            stage=self.stage,
            is_admitted=self.is_admitted,
            is_continuation=self.continues is not None,
            is_in_outage=self.is_in_outage,
            version=self.version,
            instance_id=self.instance_id,
        )
