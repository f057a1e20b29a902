"""Record what steps change in an open workspace, so that a replay can make the same changes.

The invariant: after a replayed step, the workspace has the changes that the step made when it ran.

A step records the workspace's versions from before and after it, and a replay applies only the difference. The handler
repeats its own writes, and a commit that another task made in between is kept. The changes of concurrent steps cannot
be told apart, so a step records all changes since it began and since the previous step ended.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cached_property
from typing import NoReturn, Protocol

from coordinator.fleet.tasks.entry_details import FileChanges
from worker_agent.runtime.replay.entries.identity import PATH_STAND_IN


class Recorder(Protocol):
    """The interface of an open workspace, through which the file changes of steps are stored and replayed."""

    origin: str

    async def snapshot(self) -> str:
        """Store the files, and return their version."""

    async def restore(self, step: str, changes: FileChanges | None) -> None:
        """Repeat the changes of a step. Raises StaleRead if another task has changed the same files."""


class StepFiles:
    """Records and replays the changes that one attempt's steps make in the workspace.

    `fail` raises an error that ends the attempt even if it is caught.
    """

    def __init__(self, fail: Callable[[BaseException], NoReturn]) -> None:
        self.paths: list[str] = []
        """The local directories in which this attempt has opened the workspace, JSON-escaped, oldest first."""
        self._fail = fail
        self._recorder: Recorder | None = None
        self._running: list[Recorder] = []
        """The workspace of each step that is running."""
        self._mark = ""
        """The workspace version of the latest snapshot. The next step to end records its changes relative to it."""
        self._number = 0
        """The highest `FileChanges.number` that has been recorded or replayed."""

    @cached_property
    def _lock(self) -> asyncio.Lock:
        return asyncio.Lock()

    @property
    def is_recording(self) -> bool:
        """Whether a workspace is open."""
        return self._recorder is not None

    @contextmanager
    def recording(self, recorder: Recorder, path: str) -> Iterator[None]:
        """Record the file changes of the steps that begin within the block. `path` is the workspace's directory."""
        self._recorder = recorder
        self.paths.append(json.dumps(path).removeprefix('"').removesuffix('"'))
        try:
            yield
        finally:
            self._recorder = None

    @asynccontextmanager
    async def step(self, recorded: list[FileChanges]) -> AsyncIterator[None]:
        """Run a step in the block, and add its changes, if any, to `recorded`, even if the step fails."""
        recorder = self._recorder
        if recorder is None:
            yield
            return
        async with self._lock:
            # While another step runs, a new snapshot would hide what that step has changed so far.
            if recorder not in self._running:
                self._mark = await self._snapshot(recorder)
            before = self._mark
            self._running.append(recorder)
        try:
            yield
        except Exception, asyncio.CancelledError:
            with suppress(Exception):  # The attempt ends with that error anyway, unless it is being stopped.
                await self._record(recorder, before, recorded)
            raise
        else:
            await self._record(recorder, before, recorded)
        finally:
            self._running.remove(recorder)

    async def replay(self, step: str, recorded: list[FileChanges]) -> None:
        """Apply the `recorded` file changes of the step named `step` to the open workspace, if there is one."""
        changes = recorded[0] if recorded else None
        if changes:
            self._number = max(self._number, changes.number)
        if self._recorder:
            try:
                await self._recorder.restore(step, changes)
            except Exception as error:
                self._fail(error)

    def with_path(self, text: str) -> str:
        """Return JSON text with the workspace's current directory in place of `PATH_STAND_IN`."""
        return text.replace(PATH_STAND_IN, self.paths[-1]) if self.paths else text

    async def _record(self, recorder: Recorder, before: str, recorded: list[FileChanges]) -> None:
        async with self._lock:
            if recorder is not self._recorder:
                return  # The step has outlived its workspace.
            after = await self._snapshot(recorder)
            befores = sorted({before, self._mark} - {after})
            self._mark = after
            if befores:
                self._number += 1
                recorded.append(FileChanges(number=self._number, origin=recorder.origin, befores=befores, after=after))

    async def _snapshot(self, recorder: Recorder) -> str:
        try:
            return await recorder.snapshot()
        except Exception as error:
            self._fail(error)
