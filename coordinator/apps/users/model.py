"""What the client reports about a user."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from coordinator.apps.users.file import Record
from coordinator.fleet.quotas.usage import UsageTotal

LinkOutcome = Literal["linked", "pending", "taken", "no_channel", "skipped"]
"""A channel link after an import: it works, its task has yet to run, it was dropped because another user has the
address or the app lacks the channel, or it is only in the file and was not asked for."""


@dataclass(frozen=True)
class UserSummary:
    """What the cluster holds for a user."""

    user: str
    shard_id: int
    keys: int
    """Values and logs."""
    state_bytes: int
    blobs: int
    """Named blobs."""
    blob_bytes: int
    """Includes large values, and blobs that await collection."""
    has_workspace: bool
    residents: list[str]
    """The resident programs that have a checkpoint."""
    thread_bytes: int
    """About the size of the transcripts."""
    secrets: int
    schedules: int
    paused_schedules: int
    tasks: dict[str, int]
    """The number of tasks in each state."""
    has_more_tasks: bool
    """`tasks` may be too low, because only the latest 10,000 were searched."""
    usage: UsageTotal
    """The model calls in the usage history."""
    generation: int
    """0 if the user was never erased; otherwise about the Unix time of the last erasure, in milliseconds."""
    unfinished: str
    """The operation, "erase" or "import", that is running or was interrupted; otherwise empty."""
    is_suspended: bool

    @property
    def exists(self) -> bool:
        """Whether the user has any data, tasks or secrets."""
        return self.has_data or bool(self.secrets)

    @property
    def has_data(self) -> bool:
        """Whether the user has anything but secrets."""
        has_data = self.keys or self.blobs or self.has_workspace or self.residents or self.thread_bytes
        return bool(has_data or self.schedules or self.tasks or self.unfinished)


@dataclass
class Contents:
    """What an export file holds."""

    values: int = 0
    log_entries: int = 0
    thread_events: int = 0
    schedules: int = 0
    blobs: int = 0
    workspaces: int = 0
    """0 or 1."""
    residents: int = 0
    links: dict[str, LinkOutcome] = field(default_factory=dict, compare=False)
    """After an import, what became of the user's link in each channel."""

    def add(self, record: Record) -> None:
        """Count a record."""
        self.values += record["type"] in ("value", "large")
        self.log_entries += len(record.get("values", ()))
        self.thread_events += len(record.get("events", ()))
        self.schedules += record["type"] == "schedule"
        self.blobs += record["type"] == "blob"
        self.workspaces += record["type"] == "workspace"
        self.residents += record["type"] == "resident"
