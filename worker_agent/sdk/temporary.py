"""Give each attempt a temporary directory of its own. It is created on first use, so most attempts pay nothing.

The handler can read more than its programs, so no link may lead it outside. Supervised programs cannot create one
(process/supervision/links.py). The hooks here cover the handler's own changes, and programs without a supervisor.
"""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import errno
import functools
import io
import os
import secrets
import sys
import tempfile
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Protocol, Self

from coordinator.common.runtime.files import remove_tree
from coordinator.common.runtime.threads import in_thread
from worker_agent.process.restrictions import kernel
from worker_agent.process.supervision.links import Links, links_by_root
from worker_agent.sdk.errors import PermanentError

_SHARED_CALLERS = ("importlib._bootstrap", "multiprocessing.popen_", "multiprocessing.util", "joblib.externals.loky")
"""What these modules create outlives the task that happens to come first: a module's globals, or a pool of workers."""
_FOLLOWING = ("open", "os.listdir", "os.scandir", "os.chmod", "os.truncate", "sqlite3.connect")
_NOT_FOLLOWING = ("os.remove", "os.rmdir", "os.mkdir", "os.rename")
"""Audit events that follow links only in the directories of a path."""
_O_PATH = getattr(os, "O_PATH", 0)
_guarded: dict[str, tuple[str, ...]] = {}
"""Each private directory that is in use, and how the paths begin to which its links may not lead."""


class OpenWorkspace(Protocol):
    """The workspace in which an attempt's programs start."""

    path: str

    def stop(self) -> None:
        """Begin to kill its programs, and refuse new ones."""

    def fail(self, problem: str) -> None:
        """Like `stop`, because they broke a limit."""


class PrivateFiles:
    """The files of the attempt, or the call of a batch handler, that runs in an `async with` block."""

    def __init__(self) -> None:
        self._paths: list[str] = []
        """The first is the directory. Appending needs no lock, which a fork could inherit in the locked state."""
        self.workspace: OpenWorkspace | None = None
        self.links = Links()
        self.problem = ""
        """The limit that its programs broke outside a workspace."""
        self.has_tracer_died: Callable[[], bool] | None = None
        """Set by its first traced program."""

    async def __aenter__(self) -> Self:
        self._token = current_files.set(self)
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        current_files.reset(self._token)
        if self.workspace:  # A thread, or an asyncio task that was left behind, is still in it.
            self.workspace.stop()
        if self._paths:
            await in_thread(_remove, self._paths[0])
        if self.problem and kind is not asyncio.CancelledError:  # This explains any error about a killed program.
            raise PermanentError(f"stopped the task's programs: {self.problem}")
        if kind is None:
            self.check_tracer()

    def check_tracer(self) -> None:
        """Raise ChildProcessError if programs may have died with their tracer, so that half their work is not kept."""
        if self.has_tracer_died and self.has_tracer_died():
            raise ChildProcessError("the task's programs were killed, because the process that traces them has died")

    def fail(self, problem: str) -> None:
        """Have the programs killed because they broke a limit, and fail the open workspace or else the task."""
        if workspace := self.workspace:
            workspace.fail(problem)
        else:
            self.problem = self.problem or problem

    def directory(self, parent: str) -> str:
        """Return the temporary directory, and create it in `parent` if need be. Raises OSError."""
        if not self._paths:
            self._paths.append(path := os.path.join(parent, secrets.token_hex(6)))
            weakref.finalize(self, _remove, path).atexit = False  # A thread may use it after the attempt.
        with contextlib.suppress(FileExistsError):
            os.mkdir(self._paths[0], 0o700)
            links_by_root[self._paths[0]] = self.links
            _guard(self._paths[0], os.path.dirname(parent), "/dev/")
        return self._paths[0]

    def enter_workspace(self, workspace: OpenWorkspace) -> None:
        """Add a directory to the attempt's own. The handler follows no link out of either."""
        self.workspace, links_by_root[workspace.path] = workspace, self.links
        for directory in (workspace.path, *self._paths[:1]):
            _guard(directory, "")

    def leave_workspace(self, *, refuses_programs: bool) -> None:
        """Undo `enter_workspace`. With `refuses_programs`, the stopped workspace stays in charge of new programs."""
        if self.workspace:
            _guarded.pop(self.workspace.path, None)
        if not refuses_programs:
            self.workspace = None


current_files: ContextVar[PrivateFiles | None] = ContextVar("files", default=None)


def calling_files() -> PrivateFiles | None:
    """Return the files of the calling task, or None if the call serves no single task."""
    if (files := current_files.get()) is None:
        return None
    frame = sys._getframe()
    while frame.f_back:
        frame = frame.f_back
        if str(frame.f_globals.get("__name__")).startswith(_SHARED_CALLERS):
            return None
    return files


def private_paths(parent: str) -> list[str]:
    """Return the calling task's temporary directory and then its open workspace, or nothing outside a task."""
    if (files := calling_files()) is None:
        return []
    return [files.directory(parent), *([files.workspace.path] if files.workspace else [])]


def redirect_tempfile(parent: str) -> None:
    """Make `tempfile` use the calling task's directory, which is in `parent`."""
    shared = vars(tempfile)["_gettempdir"]
    vars(tempfile).update(_gettempdir=lambda: (private_paths(parent) or [shared()])[0])


def guard_open() -> None:
    """Make `open` safe from a running program that swaps a link in after the audit hook's check. Linux only."""
    vars(builtins)["open"] = vars(io)["open"] = functools.update_wrapper(_GuardedOpen(), open)
    open.__module__ = "io"


def guard_new_entries() -> None:
    """Keep a running program from swapping a link in between the check of a handler's move and the move itself."""
    for name in ("rename", "replace", "link", "symlink"):
        vars(os)[name] = locked = _holding_links(original := getattr(os, name))
        for supported in (os.supports_dir_fd, os.supports_follow_symlinks):
            if original in supported:
                supported.add(locked)


def _holding_links(add_entry: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(add_entry)
    def holding_links(src: Any, dst: Any, *arguments: Any, **options: Any) -> None:
        links = links_by_root.get(_root_of(os.fsdecode(dst)))
        with links.lock if links else contextlib.nullcontext():
            add_entry(src, dst, *arguments, **options)

    holding_links.__module__ = "os"  # For pickle.
    return holding_links


def _root_of(path: str) -> str:
    return next((each for each in list(_guarded) if path.startswith(each + os.sep)), "")


class _GuardedOpen:
    """Like the built-in function, it is pickled by name and does not bind as a method."""

    def __call__(self, file: Any, *arguments: Any, **options: Any) -> Any:
        is_plain = isinstance(file, str | bytes | os.PathLike) and len(arguments) < 7 and not options.get("opener")
        if _guarded and is_plain and os.fsdecode(file).startswith(tuple(_guarded)):
            options["opener"] = _open_checked
        return vars(self)["__wrapped__"](file, *arguments, **options)

    def __reduce__(self) -> str:
        return "open"


def _open_checked(given: str | bytes, flags: int) -> int:
    real = os.path.realpath(path := os.fsdecode(given))
    _check_target(path, real)
    return kernel.open_without_links(real, flags)


def is_within(path: str, directory: str) -> bool:
    """Return whether `path` is `directory` or lies beneath it."""
    return path == directory or path.startswith(directory + os.sep)


def roots_of(links: Links) -> list[str]:
    """Return the directories that the attempt with these links is using."""
    return [each for each in list(_guarded) if links_by_root.get(each) is links]


def _remove(directory: str) -> None:
    remove_tree(directory)
    _guarded.pop(directory, None)


def _guard(directory: str, *forbidden_prefixes: str) -> None:
    _add_hook()
    _guarded[directory] = forbidden_prefixes


@functools.cache
def _add_hook() -> None:
    sys.addaudithook(_check_links)


def _check_links(event: str, arguments: tuple[Any, ...]) -> None:
    if _guarded and event in ("os.symlink", "os.link", "os.rename"):
        _check_new_entry(event, os.fsdecode(arguments[0]), os.fsdecode(arguments[1]))
    if not _guarded or (event not in _FOLLOWING and event not in _NOT_FOLLOWING):
        return
    for given in arguments[: 2 if event == "os.rename" else 1]:
        if not isinstance(given, str | bytes | os.PathLike) or (event == "open" and arguments[2] & _O_PATH):
            continue
        if (path := os.fsdecode(given)).startswith(tuple(_guarded)):
            _check_target(path, os.path.realpath(path if event in _FOLLOWING else os.path.dirname(path)))


def _check_new_entry(event: str, source: str, path: str) -> None:
    if (links := links_by_root.get(root := _root_of(path))) is None:
        return
    roots = roots_of(links)
    with contextlib.ExitStack() as stack, contextlib.suppress(FileNotFoundError):  # The call itself reports that.

        def locate(entry: str) -> tuple[int, str]:
            parent, name = os.path.split(entry.rstrip(os.sep))
            stack.callback(os.close, descriptor := os.open(parent, _O_PATH | os.O_DIRECTORY))
            return descriptor, name

        if event != "os.symlink":
            if source.startswith(tuple(roots)):
                links.admit_move(*locate(source), locate(path)[0], roots)
        # Libraries link their inputs into temporary files.
        elif "" in _guarded.get(root, ()) or not os.path.isabs(source):
            links.admit_link(source, locate(path)[0], roots)


def _check_target(path: str, real: str) -> None:
    for directory, forbidden_prefixes in list(_guarded.items()):
        if (
            path.startswith(directory + os.sep)
            and real.startswith(forbidden_prefixes)
            and not is_within(real, directory)
        ):
            raise PermissionError(errno.EACCES, "The path leads outside the task's directory", path)
