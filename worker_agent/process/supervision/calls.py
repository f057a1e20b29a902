"""Answer the system calls that the filter of ../restrictions/seccomp.py passes to a supervisor.

Landlock does not cover a file's mode, owner and times. The supervisor opens the file that the program names, checks
where that file is, and changes it through the descriptor, so swapping a path or a link meanwhile gains nothing.

Nor does Landlock cover where a link leads. So the supervisor performs each call that can create or move one (links.py).
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import stat
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from worker_agent.process.restrictions import kernel, seccomp
from worker_agent.process.restrictions.paths import is_within
from worker_agent.process.supervision.groups import Groups, read_status
from worker_agent.process.supervision.links import links_by_root
from worker_agent.process.supervision.listeners import Listeners

_RECEIVE, _SEND, _IS_WAITING = 0xC0502100, 0xC0182101, 0x80082102
"""SECCOMP_IOCTL_NOTIF_RECV, _SEND and _ID_VALID."""
_REQUEST, _RESPONSE = struct.Struct("QIIiIQ6Q"), struct.Struct("QqiI")
_CONTINUE = 1
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _AT_SYMLINK_FOLLOW, _AT_EMPTY_PATH = -100, 0x100, 0x400, 0x1000
_RENAME_NOREPLACE, _RENAME_EXCHANGE = 1, 2
_PATH_BYTES_MAX = 4096
_TIMES_BYTES = 32


class Directories(NamedTuple):
    """Where a program can write."""

    private: Sequence[str]
    shared: Callable[[], Sequence[str]]

    def root_of(self, path: str, refusal: int) -> str:
        """Return the one that contains `path`. Raises OSError with the number `refusal` if none does."""
        for root in [each for each in self.private if is_within(path, each)] or self.shared():
            if is_within(path, root):
                return root
        raise OSError(refusal, "outside the task's directories")


class _Entry(NamedTuple):
    directory: int
    name: str
    """With any slashes that followed it."""
    is_private: bool


def start_answering(shared: Callable[[], Sequence[str]]) -> int:
    """Serve the programs outside workspaces from a thread, and return the sender for their listeners.

    Each may change the directory in its label, and `shared`.
    """

    def serve() -> None:
        while True:
            for listener in listeners.wait(None):
                answer(listener, Directories([listeners.labels[listener]], shared))

    listeners = Listeners()
    threading.Thread(target=serve, name="file-attributes", daemon=True).start()
    return listeners.sender


def answer(listener: int, directories: Directories, groups: Groups | None = None) -> None:
    """Answer one waiting call. Its program may change only the files in `directories`."""
    buffer = bytearray(_REQUEST.size)
    with suppress(FileNotFoundError, InterruptedError):  # A signal has interrupted the call.
        fcntl.ioctl(listener, _RECEIVE, buffer)
        call_id, thread, _, number, _, _, *arguments = _REQUEST.unpack(buffer)
        name, error, flags = seccomp.supervised_call(number), 0, 0
        try:
            if groups and name in ("setsid", "setpgid"):
                group = _new_group(thread, *map(_int, arguments[:2] if name == "setpgid" else (0, 0)))
                fcntl.ioctl(listener, _IS_WAITING, buffer[:8])  # Otherwise `thread` may be another one by now.
                if group:
                    groups.allow(group)
                flags = _CONTINUE
            elif name == "sched_setaffinity":
                if not os.path.exists(f"/proc/{thread}/task/{_int(arguments[0])}"):
                    raise OSError(errno.EPERM, "not a thread of the caller")
                flags = _CONTINUE
            elif name in ("flock", "fcntl"):
                path = os.readlink(f"/proc/{thread}/fd/{_int(arguments[0])}")
                if name == "flock" or os.access(path, os.W_OK):  # A read lock of `fcntl` holds up only writers.
                    directories.root_of(path, errno.ENOSYS)  # HDF5 then reads without a lock.
                flags = _CONTINUE
            elif name.startswith(("symlink", "link", "rename")):
                _add_entry(thread, name, arguments, directories)
            else:
                _change_file(thread, name, arguments, directories)
        except OSError as failure:
            error = failure.errno or errno.EPERM
        fcntl.ioctl(listener, _SEND, _RESPONSE.pack(call_id, 0, -error, flags))


def _new_group(thread: int, process: int, group: int) -> int:
    """Return the group that `setpgid` would create, or 0.

    Joining one needs no check. It must be in the caller's session, where every group has passed through here.
    """
    caller = int(read_status(thread)["Tgid"])
    process = process or caller
    if group not in (0, process):
        return 0
    with suppress(FileNotFoundError):
        status = read_status(process)
        if int(status["Tgid"]) == process and caller in (process, int(status["PPid"])):
            return process
    raise OSError(errno.ESRCH, "not the caller or its child")


def _change_file(thread: int, name: str, arguments: list[int], directories: Directories) -> None:
    # Bring every call into the form of fchownat: a directory, a path, values and flags.
    if name in ("chmod", "chown", "lchown"):
        base, address, values, flags = _AT_FDCWD, arguments[0], arguments[1:], _AT_SYMLINK_NOFOLLOW * (name == "lchown")
    elif name in ("fchmod", "fchown"):
        base, address, values, flags = _int(arguments[0]), 0, arguments[1:], 0
    else:
        base, address, values = _int(arguments[0]), arguments[1], arguments[2:]
        flags = {"fchmodat": 0, "fchownat": values[2]}.get(name, values[1])
    with _opened(thread, base, _read_path(thread, address, flags) if address else "", flags) as descriptor:
        path = os.readlink(file := f"/proc/self/fd/{descriptor}")
        root = directories.root_of(path, errno.EPERM)
        if "chmod" in name:
            if path == root and ~values[0] & stat.S_IRWXU:
                raise OSError(errno.EPERM, "the worker needs the directory")
            os.chmod(file, values[0] & 0o7777)
        elif "chown" in name:
            os.chown(file, *(value & 0xFFFFFFFF if _int(value) != -1 else -1 for value in values[:2]))
        else:
            times = kernel.read_memory(thread, values[0], _TIMES_BYTES) if values[0] else None
            if times is not None and len(times) < _TIMES_BYTES:
                raise OSError(errno.EFAULT, "bad address")
            kernel.set_times(file, times)


def _add_entry(thread: int, name: str, arguments: list[int], directories: Directories) -> None:
    # Bring every call into the form of renameat2: two directories with a path each, and flags.
    if name in ("symlink", "link", "rename"):
        arguments = [_AT_FDCWD, arguments[0], _AT_FDCWD, arguments[1]]
    elif name == "symlinkat":
        arguments = [_AT_FDCWD, *arguments]
    flags = _int(arguments[4]) if name in ("linkat", "renameat2") else 0
    base, path, roots = _int(arguments[0]), _read_path(thread, arguments[1], flags), directories.private
    if (links := links_by_root.get(roots[0])) is None:
        raise OSError(errno.EACCES, "the attempt has ended")
    new_path = _read_path(thread, arguments[3])  # Before the lock, for which the event loop may wait.
    with links.lock, ExitStack() as stack:
        new = stack.enter_context(_entry(thread, _int(arguments[2]), new_path, directories))

        def admit(source: _Entry, destination: _Entry) -> None:
            if source.is_private != destination.is_private:  # The links in a shared directory may lead anywhere.
                raise OSError(errno.EXDEV, "between a private and a shared directory")
            if destination.is_private:
                links.admit_move(source.directory, source.name.rstrip("/"), destination.directory, roots)

        if name.startswith("symlink"):
            if new.is_private:
                links.admit_link(path, new.directory, roots)
            kernel.symlink(path, new.directory, new.name)
        elif name.startswith("link"):
            follow = 0 if flags & _AT_SYMLINK_FOLLOW else _AT_SYMLINK_NOFOLLOW
            file = stack.enter_context(_opened(thread, base, path, follow))
            admit(
                _Entry(file, "", directories.root_of(os.readlink(f"/proc/self/fd/{file}"), errno.EXDEV) in roots), new
            )
            kernel.link(file, new.directory, new.name)
        elif flags in (0, _RENAME_NOREPLACE, _RENAME_EXCHANGE):
            admit(old := stack.enter_context(_entry(thread, base, path, directories)), new)
            if flags == _RENAME_EXCHANGE:
                admit(new, old)
            kernel.rename(seccomp.call_number("renameat2"), old.directory, old.name, new.directory, new.name, flags)
        else:
            raise OSError(errno.EINVAL, "unsupported flags")


@contextmanager
def _entry(thread: int, base: int, path: str, directories: Directories) -> Iterator[_Entry]:
    """Open the directory that contains what a call names."""
    start = path.rstrip("/").rfind("/") + 1
    with _opened(thread, base, path[:start], 0) as named:
        root = directories.root_of(real := os.readlink(f"/proc/self/fd/{named}"), errno.EACCES)
    # Open it again, because a directory of a detached mount can show any path.
    directory = kernel.open_without_links(real, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield _Entry(directory, path[start:], root in directories.private)
    finally:
        os.close(directory)


def _read_path(thread: int, address: int, flags: int = 0) -> str:
    name, end, _ = kernel.read_memory(thread, address, _PATH_BYTES_MAX).partition(b"\0")
    if not end or not (name or flags & _AT_EMPTY_PATH):
        raise OSError(errno.ENOENT if end else errno.ENAMETOOLONG, "bad path")
    return os.fsdecode(name)


@contextmanager
def _opened(thread: int, base: int, path: str, flags: int) -> Iterator[int]:
    """Open the file that a call names."""
    start = f"/proc/{thread}/cwd" if base == _AT_FDCWD else f"/proc/{thread}/fd/{base}"
    for own in ("/proc/self/", "/proc/thread-self/"):  # The C library names open files in this way.
        if path.startswith(own):
            path = f"/proc/{thread}/{path.removeprefix(own)}"
    follow = os.O_NOFOLLOW if path and flags & _AT_SYMLINK_NOFOLLOW else 0
    descriptor = os.open(os.path.join(start, path) if path else start, os.O_PATH | follow)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _int(argument: int) -> int:
    return ctypes.c_int(argument).value
