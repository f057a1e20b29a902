"""The messages between the command and the process that imports the app.

The process reads one `Job` from its standard input. It writes one `Answer` on each line of its standard output as soon
as it has it, so that a handler which hangs or ends the process loses only the remaining ones.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

import msgspec

from coordinator.features.tasks.differences import Difference


class Account(msgspec.Struct, frozen=True):
    """A user of the operating system."""

    user_id: int
    group_ids: list[int]
    """The primary group comes first."""


class AppCode(msgspec.Struct, frozen=True, kw_only=True):
    """The code to rehearse, and how its workers will run it."""

    app: str
    """As "module:attribute"."""
    directory: str
    interpreter: str
    variables: dict[str, str] = {}
    """They override the command's own environment."""
    account: Account | None = None
    """Who imports it, if the command runs as root."""


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """What to replay. The first four fields are those of a `ClusterLocator`."""

    config_path: str | None
    addresses: tuple[str, ...]
    certificate_directory: str | None
    identity_name: str
    timeout_s: float
    """For each call to the cluster."""
    code: AppCode
    task_ids: list[str]
    duration_s_max: float
    """For all replays together."""
    runs_hooks: bool
    """Whether the startup hooks may have effects."""


Outcome: TypeAlias = Literal["continues", "differs", "not_checked"]


class Verdict(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """What a task's replay has shown. It has none of the user's values."""

    task_id: str
    outcome: Outcome
    difference: Difference | None = None
    reason: str = ""
    """Why the task was not checked, or why its difference may not occur in a worker."""


class Failure(msgspec.Struct, frozen=True, tag=True):
    """The app could not be imported, or the cluster's files could not be read."""

    message: str


Answer: TypeAlias = Verdict | Failure
