"""Confine this process with Landlock.

Besides the file rules, Landlock denies ptrace and the private files in /proc/PID for every process outside the domain,
and any change of mounts.
"""

import os
import stat

from worker_agent.base.process.restrictions import kernel
from worker_agent.base.process.restrictions.paths import all_except, entries_of, outermost, route

EXECUTE, WRITE_FILE, READ_FILE, READ_DIR = 1 << 0, 1 << 1, 1 << 2, 1 << 3
MAKE_CHAR, MAKE_BLOCK, TRUNCATE = 1 << 6, 1 << 11, 1 << 14
FILE_RIGHTS = EXECUTE | WRITE_FILE | READ_FILE | TRUNCATE
"""The rights that apply to a file. The others apply to a directory's entries."""
SCOPE_ABSTRACT_SOCKET, SCOPE_SIGNAL = 1 << 0, 1 << 1
RAW_DEVICES = ("/dev/mem", "/dev/kmem", "/dev/port", "/dev/sg", "/dev/bsg", "/dev/nvme", "/dev/ng", "/dev/vcs")
"""Prefixes of the character devices that expose memory, disks or the console."""


def build_ruleset(hidden: list[str], read_only: list[str], *, own: list[str], shown: list[str]) -> int:
    """Allow everything but raw devices, `hidden`, and changing `read_only`. Raises OSError.

    Within `hidden`, `own` stays usable and `shown` readable.
    A directory above one of these paths keeps its existing entries usable, but cannot gain or lose any.
    """
    writing = _handled_rights() & ~(EXECUTE | READ_FILE | READ_DIR | MAKE_CHAR | MAKE_BLOCK)
    unreadable = outermost(hidden) + [path for path in entries_of("/dev") if _is_raw_device(path)]
    links = [entry for path in hidden + read_only for entry in route(path) if os.path.islink(entry)]
    rules = {"/": READ_DIR}
    for rights, paths in (
        (EXECUTE | READ_FILE, all_except(unreadable) + outermost(shown)),
        (writing, all_except(unreadable + outermost(read_only) + links)),
        (EXECUTE | READ_FILE | writing, outermost(own)),
    ):
        rules |= {path: rules.get(path, 0) | rights for path in paths}
    return _create(rules, _handled_rights(), SCOPE_SIGNAL)


def build_allow_list(writable: list[str]) -> int:
    """Allow reading everything, but changing only `writable`. Raises OSError."""
    rules = {"/": EXECUTE | READ_FILE | READ_DIR} | dict.fromkeys(writable, _handled_rights())
    return _create(rules, _handled_rights(), SCOPE_SIGNAL | SCOPE_ABSTRACT_SOCKET)


def enforce(ruleset: int) -> None:
    """Apply and close a ruleset, and drop all capabilities. Raises OSError."""
    kernel.restrict_self(ruleset)
    os.close(ruleset)


def enter_own_domain() -> None:
    """Keep the file rules, but lose access to the other processes that have them. Raises OSError."""
    enforce(_create({"/": _handled_rights()}, _handled_rights(), SCOPE_SIGNAL))


def _handled_rights() -> int:
    # Version 2 added the right to rename between directories, and version 3 the right to truncate.
    return (1 << {1: 13, 2: 14}.get(kernel.landlock_abi(), 15)) - 1


def _create(rules: dict[str, int], handled: int, scopes: int) -> int:
    ruleset = kernel.create_ruleset(handled, scopes if kernel.landlock_abi() >= kernel.SIGNALS_ABI else 0)
    for path, rights in rules.items():
        _allow(ruleset, path, rights)
    return ruleset


def _is_raw_device(path: str) -> bool:
    try:
        return path.startswith(RAW_DEVICES) or stat.S_ISBLK(os.lstat(path).st_mode)
    except OSError:
        return True


def _allow(ruleset: int, path: str, rights: int) -> None:
    try:
        descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)  # A link's target has its own rule, or none.
        try:
            is_directory = stat.S_ISDIR(os.fstat(descriptor).st_mode)
            kernel.add_rule(ruleset, descriptor, rights if is_directory else rights & FILE_RIGHTS)
        finally:
            os.close(descriptor)
    except OSError:  # It is gone or inaccessible, and stays denied.
        return
