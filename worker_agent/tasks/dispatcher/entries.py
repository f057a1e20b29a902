"""What a dispatcher knows of a task, and what it needs from the task's owner. Pure.

Invariant: a task's phase changes only through `Pool.move`, and its `lane_key` never changes while it is READY.
"""

from __future__ import annotations

import enum
import sys
from dataclasses import dataclass
from typing import Protocol

from msgspec import Struct

from coordinator.api.v1.task_pb2 import Task
from coordinator.features.tasks.model import CLASSES, DEFAULT_STAGE_BUFFER, Priority


class Phase(enum.IntEnum):
    """Where a task is, while it is in memory."""

    DELAYED = enum.auto()
    """Between two attempts."""
    SERIAL = enum.auto()
    """Behind another task of its user."""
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
    """The timing of an attempt for the forecast. With a deadline, it also spans the attempts after suspensions."""

    started_ms: int
    slot_ms: int = 0
    """Slot time of its ended attempts, and of the descendants that continued it."""
    continuations: int = 0
    """How often it has let a task go first."""


class Source(Protocol):
    """The owner of some tasks, as the dispatcher sees it."""

    is_stalled: bool
    """Whether its writes are not becoming durable, so that a claim would keep a slot without using it."""

    def start(self, entry: QueueEntry, instance_id: str) -> None:
        """Claim a ready task for an instance that has an offer in its pool."""

    def expire(self, entry: QueueEntry, error: str = "") -> None:
        """End a waiting task that is out of time."""

    def resume(self, entry: QueueEntry, version: str = "") -> None:
        """Try a paused task again now, on an instance with this version of the app if there is one."""

    def park(self, entry: QueueEntry) -> None:
        """Take a ready task out of its queue until the owner is no longer stalled."""

    def has_tasks_behind(self, entry: QueueEntry) -> bool:
        """Return whether other serial tasks wait for a task."""


class LaneKey(Struct, frozen=True):
    """What the ready tasks of one lane have in common. See `QueueEntry` for the fields."""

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
        """None while it is not in memory."""

        # Copied from the task. The strings are interned, because a long backlog repeats them.
        self.id = task.id
        self.name = sys.intern(task.name)
        self.user = sys.intern(task.user)
        self.pool = sys.intern(task.pool)
        self.priority = task.priority
        """Its class. A lower number is more urgent."""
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
        """The instances of its latest failures in a row, the newest last."""
        self.excused_on: tuple[str, ...] = ()
        """Those whose failure the balancer counts only if a retry succeeds."""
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
        """Whether it is such a turn, started or not, or a descendant of one with the same user."""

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
        """The key of the task's lane."""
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
