"""Track which of the concurrent steps in an open workspace may have changed which files. No I/O.

`Workspace.write` and `delete` name their file. A program may change any. So may every step, once the handler has the
workspace's real path, or a program that outlives its call.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Literal

NAMED_PATHS_MAX = 32
"""A step that has named more files counts as one that may have changed any, which keeps journal entries small."""


@dataclass
class _Paths:
    """The files that some code may have changed."""

    named: set[str] = field(default_factory=set)
    unnamed_changes: int = 0

    def listed(self) -> list[str] | None:
        """Return the paths, or None if they are not known."""
        return None if self.unnamed_changes or len(self.named) > NAMED_PATHS_MAX else sorted(self.named)


@dataclass(eq=False, kw_only=True)
class Writer:
    """A step, or a part of one such as a graph's node, until its result is durable."""

    key: str
    """Identifies it in every attempt."""
    name: str
    """As error messages name it, such as "step 'build'"."""
    before: str
    """The workspace's last stored version when it began."""
    parent: Writer | None
    state: Literal["running", "failed", "succeeded"] = "running"
    may_repeat: bool = False
    """Whether the app has declared that it can start again on what it has left."""
    own: _Paths = field(default_factory=_Paths)
    with_inner: _Paths = field(default_factory=_Paths)
    """Also what the writers inside it have changed."""

    def chain(self) -> list[Writer]:
        """Return this writer and those around it."""
        return [self, *self.parent.chain()] if self.parent else [self]


current_writer: ContextVar[Writer | None] = ContextVar("file writer", default=None)


class Writers:
    """The writers of one block. Another thread may add one, so loops run over copies.

    Args:
        is_opaque: Whether files change in ways that are not reported to `changing`.
    """

    def __init__(self, *, is_opaque: bool) -> None:
        self.is_opaque = is_opaque
        self._by_key: dict[str, Writer] = {}

    def add(self, writer: Writer) -> None:
        """Register a writer that begins."""
        self._by_key[writer.key] = writer

    def find(self, key: str) -> Writer | None:
        """Return a writer whose result is not durable yet."""
        return self._by_key.get(key)

    def succeeded(self) -> list[Writer]:
        """Return the writers that have a result which is not durable yet."""
        return [each for each in self._all() if each.state == "succeeded"]

    def settle(self, key: str) -> None:
        """Forget a writer that no later attempt runs again, and those inside it."""
        settled = self._by_key.get(key)
        for each in self._all() if settled else ():
            if settled in each.chain():
                del self._by_key[each.key]

    def clear(self) -> None:
        """Forget all writers, because none overlaps with the next."""
        self._by_key.clear()

    @contextmanager
    def changing(self) -> Iterator[list[str]]:
        """Count a change by the current code. It may concern any file, unless the block adds its path to the list."""
        writer = current_writer.get()
        if writer and writer.state == "running":
            counted = [writer.own, *(each.with_inner for each in writer.chain())]
        else:
            counted = []
            # A step may have passed its work to a thread or a queue, which has none of its context.
            self.is_opaque |= any(each.state == "running" for each in self._all())
        for paths in counted:
            paths.unnamed_changes += 1
        named: list[str] = []
        yield named
        for paths in counted if named else ():
            paths.unnamed_changes -= 1
            paths.named.update(named)

    def paths_of(self, writers: Collection[Writer]) -> list[str] | None:
        """Return the files that some writers and those inside them may have changed, or None if that may be any."""
        listed = [each.with_inner.listed() for each in writers]
        if self.is_opaque or None in listed:
            return None
        return sorted({path for paths in listed for path in paths or ()})

    def others(self, finishing: Collection[Writer]) -> dict[Writer, list[str] | None]:
        """Return the writers outside `finishing` that may have changed files, with those files or None for any."""
        writers = self._all()
        enclosing = {each.parent for each in writers} | {current_writer.get()}
        found = {}
        for each in writers:
            if any(outer in finishing for outer in each.chain()):
                continue
            # One that has others inside it is taken to be waiting for them.
            paths = None if self.is_opaque and each not in enclosing else each.own.listed()
            if paths != []:
                found[each] = paths
        return found

    def _all(self) -> list[Writer]:
        return list(self._by_key.values())
