"""What an entry of a task's step log records about its call, besides the name, the value and the times. Pure.

The handler's process writes it, and a replay reads it back. The task's owner and the web UI read parts of it.
It is stored as a JSON object, so the names of these fields are part of the stored format.
"""

from __future__ import annotations

import json
from typing import Literal, Self, TypeAlias

import msgspec

Role: TypeAlias = Literal["effect", "model", "read", "time", "bookkeeping", "work"]
"""The kind of call. A "model" call has no effect in the world. A random value counts as a "time".

"work" is the note of a framework's finished node or tool call. A replay treats it as "bookkeeping", but people see it.
"""

compact_json = json.JSONEncoder(separators=(",", ":")).encode


class FileChanges(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a step has changed, as the root references of the workspace's versions before and after it."""

    number: int
    """The position of this change among all file changes of the task."""
    origin: str
    """The committed version that the attempt began with."""
    befores: list[str]
    after: str
    only: list[str] | None = None
    """If given, the changes at other paths are those of concurrent steps, and a replay leaves them out."""
    unfinished: dict[str, dict[str, list[str] | None]] | None = None
    """The concurrent steps whose changes may be among these: by the version at which they began, and then by key.

    Each has the paths that it may have changed, or None for any.
    """


class WakeCause(msgspec.Struct, frozen=True, omit_defaults=True):
    """The signal or the task that has ended a wait."""

    name: str
    """The signal's name, or the task's id."""
    signal_id: str | None = None
    sender: str = ""
    unset_fields: str = ""
    """Those of the signal's value."""


class RecordedRequest(msgspec.Struct, frozen=True):
    """The digests of a `ctx.llm` request and its position among such calls, as stored in its journal entry."""

    position: int
    """The call's position, from 1, among the calls of `ctx.llm` in its scope, in the order in which they began."""
    conversation: str
    occurrence: int
    """The call's position, from 1, among the calls in its scope that have the same `conversation` digest."""
    system: str
    options: str
    has_twin: bool
    """Whether another call with the same conversation had begun when this one ended."""


class EntryDetails(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored fields of a `CallRecord` (worker_agent/runtime/replay/entries/records.py), which explains them."""

    path: str
    role: Role
    number: int = 0
    began_after: int = 0
    is_ordered: bool = False
    output_ranges: list[tuple[int, int]] = []
    """The indexes of the values that a step has emitted, as the start and the exclusive end of each run."""
    file_changes: list[FileChanges] = []
    woken_by: WakeCause | None = None
    inputs: dict[str, str] | None = None
    request: RecordedRequest | None = None

    def to_json(self) -> str:
        """Encode the details as ASCII, without the fields that have their defaults."""
        # msgspec's own encoder refuses a lone surrogate, which the name of a keyword argument may contain.
        return compact_json(msgspec.to_builtins(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Decode the result of `to_json`. Raises ValueError or RecursionError for other text."""
        return msgspec.convert(json.loads(text), cls)
