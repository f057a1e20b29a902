"""The messages between the command and the process that imports the app.

Each message is a line of JSON. The process reads a `Job` from its standard input, and then a `ReadResult` for each
`ReadCall` that it has written. It writes each verdict as soon as it has it, so that a handler which hangs or ends the
process loses only the remaining ones.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

import msgspec

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.apps.deployments.rehearsal.reads import Read
from coordinator.common.config.sdk import BrowserSettings, LlmSettings, WorkspaceSettings
from coordinator.fleet.tasks.differences import Difference


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """What to replay. It has no credentials."""

    cluster_name: str
    llm: LlmSettings
    browser: BrowserSettings
    workspace: WorkspaceSettings
    hash_seed: int
    app: str
    """As "module:attribute"."""
    task_ids: list[str]
    runs_hooks: bool
    """Whether to run the startup hooks, which may connect and write."""


Outcome: TypeAlias = Literal["continues", "differs", "no_handler", "not_checked", "timed_out", "unreadable"]
"""A task is "not_checked" if no rehearsal could say more. The last two mean that this one could not finish."""


class Verdict(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """What a task's replay has shown. It has none of the user's values."""

    task_id: str
    outcome: Outcome
    difference: Difference | None = None
    reason: str = ""
    """Why the task was not checked, or why its difference may not occur in a worker."""


class AppOutline(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """What the imported app defines."""

    definitions: bytes
    """Its tasks and pipelines, as a serialized `Catalog`."""
    pools: list[str]

    def catalog(self) -> Catalog:
        """Return its tasks and pipelines."""
        return Catalog.FromString(self.definitions)


class Progress(msgspec.Struct, frozen=True, tag=True):
    """The replays have advanced. The sample and its journals bound how often this is sent, so a rehearsal ends."""


class Failure(msgspec.Struct, frozen=True, tag=True):
    """The app could not be imported or started."""

    message: str


class ReadCall(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Asks the command to read from the cluster for one of the job's tasks."""

    number: int
    task_id: str
    read: Read


class ReadResult(msgspec.Struct, frozen=True, kw_only=True):
    """The command's reply to the `ReadCall` with this number."""

    number: int
    value: bytes = b""
    error: str = ""
    """The name of the error's class, if the read has failed."""
    is_transient: bool = False
    """Whether the read that has failed may succeed later."""


Answer: TypeAlias = AppOutline | Verdict | Progress | Failure | ReadCall
