"""Record what steps change in an open workspace, so that a replay can make the same changes.

The invariant: after a replayed step, the workspace has the changes that the step made when it ran.

A step records the workspace's versions from before and after it, and a replay applies only the difference. The handler
repeats its own writes, and a commit that another task made in between is kept. A step records all changes since it
began and since the previous step ended.

A concurrent step may yet be interrupted, and must then not start again on top of its own changes. So a step whose files
are known (file_writers.py) records only those. Any other names the unfinished steps. If one of these runs again, and
changes a file that may hold its earlier work, the task fails.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cached_property
from typing import NoReturn, Protocol

from msgspec.structs import replace

from coordinator.common.runtime.variables import setting
from coordinator.fleet.tasks.entry_details import FileChanges
from worker_agent.errors import PermanentError
from worker_agent.runtime.replay.entries.file_writers import Writer, Writers, current_writer
from worker_agent.runtime.replay.entries.identity import PATH_STAND_IN, digest
from worker_agent.runtime.replay.work import current_work

UnsavedFiles = dict[str, list[str]]
"""Some paths with uncommitted changes, each with the digests of the contents that it would have without them."""


class Recorder(Protocol):
    """The interface of an open workspace, through which the file changes of steps are stored and replayed."""

    origin: str
    writers: Writers
    unsaved: UnsavedFiles
    """As of the last snapshot."""

    async def snapshot(self) -> str:
        """Store the files, and return their version."""

    async def restore(self, step: str, changes: FileChanges | None) -> None:
        """Repeat the changes of a step. Raises StaleRead if another task has changed the same files."""

    async def find_repeated(self, key: str, paths: list[str] | None, *, before: str, after: str) -> str | None:
        """Return one of `paths`, or of all files, that a writer has changed although it may hold its earlier work."""


class StepFiles:
    """Records and replays the changes that one attempt's steps make in the workspace.

    `fail` raises an error that ends the attempt even if it is caught.
    """

    def __init__(self, fail: Callable[[BaseException], NoReturn], *, is_strict: bool) -> None:
        self.paths: list[str] = []
        """The local directories in which this attempt has opened the workspace, JSON-escaped, oldest first."""
        self._fail = fail
        self._is_strict = is_strict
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

    @property
    def unsaved(self) -> UnsavedFiles:
        """The uncommitted changes in the open workspace, if any, as of the last step's start or end."""
        return self._recorder.unsaved if self._recorder else {}

    async def current_version(self) -> str | None:
        """Store the files of the open workspace, and return their version. Return None if none is open."""
        return await self._snapshot(self._recorder) if self._recorder else None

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
    async def step(self, recorded: list[FileChanges], *, path: str, name: str) -> AsyncIterator[None]:
        """Run a step in the block, and add its changes, if any, to `recorded`, even if the step fails."""
        recorder = self._recorder
        if recorder is None:
            yield
            return
        async with self._lock:
            # While another step runs, a new snapshot would hide what that step has changed so far.
            if recorder not in self._running:
                self._mark = await self._snapshot(recorder)
                recorder.writers.clear()
            self._running.append(recorder)
        try:
            with self._writing(recorder, path, f"step {name!r}") as writer:
                yield
        except Exception, asyncio.CancelledError:
            with suppress(Exception):  # The attempt ends with that error anyway, unless it is being stopped.
                recorded += await self._record(recorder, [writer], replayed_around=writer.chain())
            raise
        else:
            work = current_work.get()
            writer.may_repeat = work is not None and work.may_repeat
            recorded += await self._record(recorder, [writer], replayed_around=writer.chain())
        finally:
            self._running.remove(recorder)

    @contextmanager
    def part(self, path: str, name: str, *, may_repeat: bool) -> Iterator[None]:
        """Run a part of a step in the block, in any thread. Pass its `path` to `changes_of_part` afterwards."""
        if self._recorder is None:
            yield
            return
        with self._writing(self._recorder, path, name) as writer:
            writer.may_repeat = may_repeat
            yield

    async def changes_of_part(self, path: str) -> list[FileChanges]:
        """Return the changes of a part that has succeeded. See `Adapter.changed_files` for any other `path`."""
        recorder = self._recorder
        if recorder is None:
            return []
        writer = recorder.writers.find(_key(path)) if path else current_writer.get()
        return await self._record(recorder, [writer] if writer else recorder.writers.succeeded(), replayed_around=())

    def settle(self, path: str) -> None:
        """Note that the result of a step or a part is durable."""
        if self._recorder:
            self._recorder.writers.settle(_key(path))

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

    @contextmanager
    def _writing(self, recorder: Recorder, path: str, name: str) -> Iterator[Writer]:
        writer = Writer(key=_key(path), name=name, before=self._mark, parent=current_writer.get())
        recorder.writers.add(writer)
        try:
            with setting(current_writer, writer):
                yield writer
        except BaseException:
            writer.state = "failed"
            raise
        writer.state = "succeeded"

    async def _record(
        self, recorder: Recorder, writers: Collection[Writer], *, replayed_around: Collection[Writer]
    ) -> list[FileChanges]:
        """Return what `writers` have changed, in a list of at most one item.

        `replayed_around` repeat their own changes before a replay applies these, so theirs cannot count twice.
        """
        async with self._lock:
            if recorder is not self._recorder:
                return []  # The step has outlived its workspace.
            after = await self._snapshot(recorder)
            befores = sorted({self._mark, *(each.before for each in writers)} - {after})
            self._mark = after
            for each in writers:
                await self._refuse_repeat(recorder, each, after)
            if not befores:
                return []
            self._number += 1
            changes = FileChanges(number=self._number, origin=recorder.origin, befores=befores, after=after)
            if not self._is_strict:
                return [changes]
            others = recorder.writers.others(writers)
            others = {each: paths for each, paths in others.items() if each not in replayed_around}
            return _beside_others(changes, recorder.writers.paths_of(writers), others)

    async def _refuse_repeat(self, recorder: Recorder, writer: Writer, after: str) -> None:
        if writer.state != "succeeded" or writer.may_repeat:
            return
        paths = recorder.writers.paths_of([writer])
        try:
            path = await recorder.find_repeated(writer.key, paths, before=writer.before, after=after)
        except Exception as error:
            self._fail(error)
        if path:
            self._fail(
                PermanentError(
                    f"{writer.name} may have changed {path!r:.200} in the workspace twice: it was interrupted, and its "
                    "first run's changes cannot be told from those of a parallel step or tool. Run them one at a time, "
                    "as with the model setting parallel_tool_calls=False. If it is safe to repeat, give it retries, "
                    'or in a graph metadata={"at_most_once": False}'
                )
            )

    async def _snapshot(self, recorder: Recorder) -> str:
        try:
            return await recorder.snapshot()
        except Exception as error:
            self._fail(error)


def _beside_others(
    changes: FileChanges, own_paths: list[str] | None, others: dict[Writer, list[str] | None]
) -> list[FileChanges]:
    """Leave out of `changes` what is certainly the work of `others`, and name those whose work may remain."""
    only = own_paths if any(each.state != "succeeded" for each in others) else None
    if only == []:
        return []
    unfinished: dict[str, dict[str, list[str] | None]] = {}
    for writer, paths in others.items():
        if only is None or paths is None or not set(paths).isdisjoint(only):
            unfinished.setdefault(writer.before, {})[writer.key] = paths
    return [replace(changes, only=only, unfinished=unfinished or None)]


def _key(path: str) -> str:
    return digest(path)[:12]
