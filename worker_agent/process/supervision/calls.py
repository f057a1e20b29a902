"""Answer the system calls that the filter of ../restrictions/seccomp.py passes to a supervisor.

Landlock does not cover a file's mode, owner and times. The supervisor opens the file that the program names, checks
where that file is, and changes it through the descriptor, so swapping a path or a link meanwhile gains nothing.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import stat
import struct
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from worker_agent.process.restrictions import kernel, seccomp
from worker_agent.process.restrictions.paths import is_within
from worker_agent.process.supervision.groups import Groups, read_status
from worker_agent.process.supervision.listeners import Listeners

_RECEIVE, _SEND, _IS_WAITING = 0xC0502100, 0xC0182101, 0x80082102
"""SECCOMP_IOCTL_NOTIF_RECV, _SEND and _ID_VALID."""
_REQUEST, _RESPONSE = struct.Struct("QIIiIQ6Q"), struct.Struct("QqiI")
_CONTINUE = 1
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _AT_EMPTY_PATH = -100, 0x100, 0x1000
_PATH_BYTES_MAX = 4096
_TIMES_BYTES = 32


def start_answering(shared: Sequence[str]) -> int:
    """Serve the programs outside workspaces from a thread, and return the sender for their listeners.

    Each may change the directory in its label, and `shared`.
    """

    def serve() -> None:
        while True:
            for listener in listeners.wait(None):
                answer(listener, [listeners.labels[listener], *shared])

    listeners = Listeners()
    threading.Thread(target=serve, name="file-attributes", daemon=True).start()
    return listeners.sender


def answer(listener: int, directories: Sequence[str], groups: Groups | None = None) -> None:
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
            elif name == "flock":
                path = os.readlink(f"/proc/{thread}/fd/{_int(arguments[0])}")
                if not any(is_within(path, directory) for directory in directories):
                    raise OSError(errno.ENOSYS, "outside the task's directories")  # HDF5 then reads without a lock.
                flags = _CONTINUE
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


def _change_file(thread: int, name: str, arguments: list[int], directories: Sequence[str]) -> None:
    # Bring every call into the form of fchownat: a directory, a path, values and flags.
    if name in ("chmod", "chown", "lchown"):
        base, address, values, flags = _AT_FDCWD, arguments[0], arguments[1:], _AT_SYMLINK_NOFOLLOW * (name == "lchown")
    elif name in ("fchmod", "fchown"):
        base, address, values, flags = _int(arguments[0]), 0, arguments[1:], 0
    else:
        base, address, values = _int(arguments[0]), arguments[1], arguments[2:]
        flags = {"fchmodat": 0, "fchownat": values[2]}.get(name, values[1])
    with _opened(thread, base, address, flags) as file:
        path = os.readlink(file)
        if not any(is_within(path, directory) for directory in directories):
            raise OSError(errno.EPERM, "outside the task's directories")
        if "chmod" in name:
            if path in directories and ~values[0] & stat.S_IRWXU:
                raise OSError(errno.EPERM, "the worker needs the directory")
            os.chmod(file, values[0] & 0o7777)
        elif "chown" in name:
            os.chown(file, *(value & 0xFFFFFFFF if _int(value) != -1 else -1 for value in values[:2]))
        else:
            times = kernel.read_memory(thread, values[0], _TIMES_BYTES) if values[0] else None
            if times is not None and len(times) < _TIMES_BYTES:
                raise OSError(errno.EFAULT, "bad address")
            kernel.set_times(file, times)


@contextmanager
def _opened(thread: int, base: int, address: int, flags: int) -> Iterator[str]:
    """Yield a path that stays with the file which a call names."""
    start = f"/proc/{thread}/cwd" if base == _AT_FDCWD else f"/proc/{thread}/fd/{base}"
    path = ""
    if address:
        name, end, _ = kernel.read_memory(thread, address, _PATH_BYTES_MAX).partition(b"\0")
        if not end or not (name or flags & _AT_EMPTY_PATH):
            raise OSError(errno.ENOENT if end else errno.ENAMETOOLONG, "bad path")
        path = os.fsdecode(name)
    for own in ("/proc/self/", "/proc/thread-self/"):  # The C library names open files in this way.
        if path.startswith(own):
            path = f"/proc/{thread}/{path.removeprefix(own)}"
    follow = os.O_NOFOLLOW if path and flags & _AT_SYMLINK_NOFOLLOW else 0
    descriptor = os.open(os.path.join(start, path) if path else start, os.O_PATH | follow)
    try:
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def _int(argument: int) -> int:
    return ctypes.c_int(argument).value
