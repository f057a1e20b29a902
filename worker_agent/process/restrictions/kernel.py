"""The Linux system calls that confine a process. They raise OSError.

Every cron run imports this module before it starts, so it imports nothing slow. The Landlock packages on PyPI cover
neither mounts nor capabilities.
"""

import ctypes
import os
import struct
import sys

CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
MS_BIND, MS_REC, MS_SLAVE = 0x1000, 0x4000, 0x80000
TRUNCATE_ABI, SIGNALS_ABI, SOCKETS_ABI = 3, 6, 9
"""The versions of Landlock that can deny truncation (Linux 6.2), signals (6.12) and sockets with a path (7.1)."""

_MOUNT_SETATTR, _LANDLOCK_CREATE_RULESET, _LANDLOCK_ADD_RULE, _LANDLOCK_RESTRICT_SELF = 442, 444, 445, 446
_OPENAT2 = 437
"""System call numbers, which are the same on all architectures but Alpha and MIPS."""
_AT_FDCWD, _AT_RECURSIVE, _MOUNT_ATTR_RDONLY = -100, 0x8000, 1
_LANDLOCK_CREATE_RULESET_VERSION = _LANDLOCK_RULE_PATH_BENEATH = 1
_PR_SET_DUMPABLE, _PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _PR_SET_PTRACER = 4, 22, 38, 0x59616D61
_SECCOMP_MODE_FILTER, _SECCOMP_SET_MODE_FILTER, _SECCOMP_FILTER_FLAG_NEW_LISTENER = 2, 1, 8
_SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV = 32
_RESOLVE_NO_SYMLINKS, _AT_SYMLINK_FOLLOW = 4, 0x400
_CAPABILITY_VERSION_3 = 0x20080522

_libc = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None


def _call(function: str, *arguments: int | bytes | None, what: str = "") -> int:
    values = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = getattr(_libc, function)(*values)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), what or function)
    return result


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


def add_seccomp_filter(instructions: list[bytes]) -> None:
    """Filter the system calls of this thread and its descendants."""
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    _call("prctl", _PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, program, 0, 0, what="seccomp")


def add_seccomp_listener(seccomp_number: int, instructions: list[bytes]) -> int:
    """Like `add_seccomp_filter`, but return a descriptor from which a supervisor can read the calls."""
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    flags = _SECCOMP_FILTER_FLAG_NEW_LISTENER
    if landlock_abi() >= 2:  # Linux 5.19. Without it, a signal can restart a call that the supervisor has performed.
        flags |= _SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
    return _call("syscall", seccomp_number, _SECCOMP_SET_MODE_FILTER, flags, program, what="seccomp")


def read_memory(thread: int, address: int, size_bytes: int) -> bytes:
    """Read another process's memory, up to the first page that is not mapped."""
    buffer = ctypes.create_string_buffer(size_bytes)
    local, remote = struct.pack("PN", ctypes.addressof(buffer), size_bytes), struct.pack("PN", address, size_bytes)
    count = _call("process_vm_readv", thread, local, 1, remote, 1, 0)
    return buffer.raw[:count]


def open_without_links(path: str, flags: int) -> int:
    """Like `os.open`, but fail if any part of the path is a symbolic link."""
    how = _u64(flags, 0o666 if flags & os.O_CREAT else 0, _RESOLVE_NO_SYMLINKS)
    return _call("syscall", _OPENAT2, _AT_FDCWD, os.fsencode(path), how, len(how), what=path)


def rename(number: int, source: int, old: str, directory: int, new: str, flags: int) -> None:
    """Call renameat2(2) by its number. Unlike `os.rename`, it can exchange two entries or refuse to replace one."""
    _call("syscall", number, source, os.fsencode(old), directory, os.fsencode(new), flags)


def link(file: int, directory: int, name: str) -> None:
    """Give an open file another name."""
    _call("linkat", _AT_FDCWD, b"/proc/self/fd/%d" % file, directory, os.fsencode(name), _AT_SYMLINK_FOLLOW)


def symlink(target: str, directory: int, name: str) -> None:
    """Call symlinkat(2), without the audit hooks that restrict a handler's own code."""
    _call("symlinkat", os.fsencode(target), directory, os.fsencode(name))


def set_times(path: str, times: bytes | None) -> None:
    """Call utimensat(2). Unlike `os.utime`, it can leave one of the two times unchanged."""
    _call("utimensat", _AT_FDCWD, os.fsencode(path), times, 0)


def set_dumpable(is_dumpable: bool) -> None:
    """With False, require CAP_SYS_PTRACE to inspect this process, until it executes another program."""
    _call("prctl", _PR_SET_DUMPABLE, int(is_dumpable), 0, 0, 0)


def allow_tracers(is_allowed: bool) -> None:
    """Lift or restore Yama's rule that only an ancestor may trace this process. Without Yama, do nothing."""
    try:
        _call("prctl", _PR_SET_PTRACER, -is_allowed, 0, 0, 0)
    except OSError:
        return


def ptrace(request: int, thread: int, value: int = 0) -> None:
    """Call ptrace(2) with a request that returns nothing."""
    _call("ptrace", request, thread, None, value)


def read_tracee(request: int, thread: int, size_bytes: int) -> bytes:
    """Call ptrace(2) with a request that fills a buffer."""
    buffer = ctypes.create_string_buffer(size_bytes)
    _call("ptrace", request, thread, size_bytes, ctypes.addressof(buffer))
    return buffer.raw


def unshare(flags: int) -> None:
    """Move this process into new namespaces."""
    _call("unshare", flags)


def mount(source: str, target: str, flags: int = 0, kind: str = "", options: str = "") -> None:
    """Call mount(2)."""
    _call("mount", os.fsencode(source), os.fsencode(target), kind.encode(), flags, options.encode(), what=target)


def set_read_only(path: str) -> None:
    """Make a mount and those beneath it read-only."""
    change = _u64(_MOUNT_ATTR_RDONLY, 0, 0, 0)
    _call("syscall", _MOUNT_SETATTR, _AT_FDCWD, os.fsencode(path), _AT_RECURSIVE, change, len(change), what=path)
