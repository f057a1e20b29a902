"""The Linux system calls that Python lacks, most of which confine a process. They raise OSError.

Every cron run imports this module before it starts, so it imports nothing slow. The Landlock packages on PyPI cover
neither mounts nor capabilities.
"""

import ctypes
import itertools
import operator
import os
import struct
import sys

CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
MS_BIND, MS_REC, MS_SLAVE = 0x1000, 0x4000, 0x80000
TRUNCATE_ABI, SIGNALS_ABI = 3, 6
"""The versions of Landlock that can deny truncation (Linux 6.2) and signals (6.12)."""

_PIDFD_OPEN = 434
_MOUNT_SETATTR, _LANDLOCK_CREATE_RULESET, _LANDLOCK_ADD_RULE, _LANDLOCK_RESTRICT_SELF = 442, 444, 445, 446
"""System call numbers, which are the same on all architectures but Alpha and MIPS."""
_AT_FDCWD, _AT_RECURSIVE, _MOUNT_ATTR_RDONLY = -100, 0x8000, 1
_LANDLOCK_CREATE_RULESET_VERSION = _LANDLOCK_RULE_PATH_BENEATH = 1
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _SECCOMP_MODE_FILTER = 22, 38, 2
_PR_SET_PDEATHSIG = 1
_SIGKILL = 9
_CAPABILITY_VERSION_3 = 0x20080522
_MFD_CLOEXEC = 1
_IN_NONBLOCK, _IN_CLOEXEC = 0o4000, 0o2000000
_F_SETSIG, _F_OFD_GETLK, _F_SETLEASE = 10, 36, 1024
_F_RDLCK, _F_WRLCK, _F_UNLCK = 0, 1, 2
_FLOCK_BYTES = 32
_SIGURG = 23
_STATFS_BYTES_MAX = 256

_libc = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None
_libc_with_gil = ctypes.PyDLL(None) if sys.platform == "linux" else None


def _call(function: str, *arguments: int | bytes | None, what: str = "") -> int:
    values = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = getattr(_libc, function)(*values)
    if result < 0:
        raise _last_error(what or function)
    return result


def _last_error(what: str) -> OSError:
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number), what)


def _u64(*values: int) -> bytes:
    return b"".join(value.to_bytes(8, sys.byteorder) for value in values)


def _u32(*values: int) -> bytes:
    return b"".join(value.to_bytes(4, sys.byteorder) for value in values)


def landlock_abi() -> int:
    """Return the version of Landlock, or 0 if it is missing, disabled or blocked."""
    try:
        return _call("syscall", _LANDLOCK_CREATE_RULESET, None, 0, _LANDLOCK_CREATE_RULESET_VERSION) if _libc else 0
    except OSError:
        return 0


def create_ruleset(rights: int, scopes: int) -> int:
    """Return the descriptor of a ruleset that denies these file rights and scopes."""
    attributes = _u64(rights, 0, scopes)
    return _call("syscall", _LANDLOCK_CREATE_RULESET, attributes, len(attributes), 0, what="landlock_create_ruleset")


def add_rule(ruleset: int, descriptor: int, rights: int) -> None:
    """Allow `rights` on a file, or on everything beneath a directory."""
    rule = _u64(rights) + _u32(descriptor)
    _call("syscall", _LANDLOCK_ADD_RULE, ruleset, _LANDLOCK_RULE_PATH_BENEATH, rule, 0, what="landlock_add_rule")


def forbid_new_privileges() -> None:
    """Set no_new_privs for this thread. This also stops exec from giving root its capabilities back."""
    _call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)


def restrict_self(ruleset: int) -> None:
    """Enforce a ruleset on this thread and its descendants, and drop all capabilities for good."""
    forbid_new_privileges()
    _call("syscall", _LANDLOCK_RESTRICT_SELF, ruleset, 0, what="landlock_restrict_self")
    _call("capset", _u32(_CAPABILITY_VERSION_3, 0), _u32(0, 0, 0, 0, 0, 0))


def add_seccomp_filter(instructions: bytes) -> None:
    """Filter the system calls of this thread and its descendants."""
    code = ctypes.create_string_buffer(instructions)
    program = struct.pack("HP", len(instructions) // 8, ctypes.addressof(code))
    _call("prctl", _PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, program, 0, 0, what="seccomp")


def unshare(flags: int) -> None:
    """Move this process into new namespaces."""
    _call("unshare", flags)


def open_pidfd(process_id: int) -> int:
    """Return a process's descriptor. Portable builds of Python, such as conda-forge's, lack `os.pidfd_open`."""
    return _call("syscall", _PIDFD_OPEN, process_id, 0, what="pidfd_open")


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory. Portable builds of Python lack `os.memfd_create` too."""
    return _call("memfd_create", name.encode(), _MFD_CLOEXEC)


def file_system_type(path: str) -> int:
    """Return the magic number of a path's file system."""
    status = ctypes.create_string_buffer(_STATFS_BYTES_MAX)
    _call("statfs", os.fsencode(path), ctypes.addressof(status), what=path)
    return ctypes.c_ulong.from_buffer(status).value


def create_inotify() -> int:
    """Return the descriptor of a new inotify instance. Reading it never blocks."""
    return _call("inotify_init1", _IN_NONBLOCK | _IN_CLOEXEC)


def add_watch(inotify: int, path: str, events: int) -> int:
    """Watch the inode at a path, and return the watch's number. An inode keeps its number."""
    assert _libc
    number: int = _libc.inotify_add_watch(inotify, os.fsencode(path), events)  # `_call` would double the time.
    if number < 0:
        raise _last_error(path)
    return number


def may_have_writer(descriptor: int) -> bool:
    """Return whether any process may have a file open or mapped for writing. `descriptor` must be read-only.

    The kernel grants a read lease only if none has. The lease is given back at once. A writer that arrives in between
    waits for that, and causes a signal, which is therefore set to one that processes ignore.
    """
    assert _libc_with_gil
    if _libc_with_gil.fcntl(descriptor, _F_SETSIG, _SIGURG):  # The default signal would end this process.
        return True
    # `map` keeps the GIL between the calls. Otherwise a thread could take it, and wait for the lease while it holds it.
    values = (_F_RDLCK, _F_UNLCK)
    lease_result, _ = list(map(_libc_with_gil.fcntl, [descriptor] * 2, [_F_SETLEASE] * 2, values, strict=True))
    return bool(lease_result)


def close_under_lease(descriptor: int) -> bool:
    """Close a descriptor only if its file is open nowhere else, and return whether it was closed.

    The kernel grants a write lease only then. A new opening waits until the closing has ended the lease.
    """
    assert _libc_with_gil
    if _libc_with_gil.fcntl(descriptor, _F_SETSIG, _SIGURG):  # See `may_have_writer`.
        return False
    # These iterators are lazy, so the last line makes both calls, and no thread can take the GIL in between.
    lease_errors = map(_libc_with_gil.fcntl, [descriptor], [_F_SETLEASE], [_F_WRLCK], strict=True)
    leased = itertools.compress([descriptor], map(operator.not_, lease_errors))
    return bool(list(map(os.close, leased)))


def is_locked(descriptor: int) -> bool:
    """Return whether any process, even this one, has a POSIX lock on a file. False if the kernel cannot tell."""
    assert _libc_with_gil
    lock = ctypes.create_string_buffer(struct.pack("h", _F_WRLCK), _FLOCK_BYTES)  # Zeros select the whole file.
    # Keeping the GIL gives other threads the least time to lock the file before the caller acts on the answer.
    has_failed = _libc_with_gil.fcntl(descriptor, _F_OFD_GETLK, lock)
    return not has_failed and ctypes.c_short.from_buffer(lock).value != _F_UNLCK


def join_namespaces(process_id: int, flags: int) -> None:
    """Move this process into the namespaces of another."""
    descriptor = open_pidfd(process_id)
    try:
        _call("setns", descriptor, flags)
    finally:
        os.close(descriptor)


def mount(source: str, target: str, flags: int = 0, kind: str = "", options: str = "") -> None:
    """Call mount(2)."""
    _call("mount", os.fsencode(source), os.fsencode(target), kind.encode(), flags, options.encode(), what=target)


def set_read_only(path: str) -> None:
    """Make a mount and those beneath it read-only."""
    change = _u64(_MOUNT_ATTR_RDONLY, 0, 0, 0)
    _call("syscall", _MOUNT_SETATTR, _AT_FDCWD, os.fsencode(path), _AT_RECURSIVE, change, len(change), what=path)


def die_with_parent() -> None:
    """Have this process killed when the thread that has started it ends."""
    _call("prctl", _PR_SET_PDEATHSIG, _SIGKILL, 0, 0, 0)
