"""Find an attempt's programs, and tell whether a loopback connection comes from them. Linux only.

A key cannot prove that, because every program can read the command lines of all others. So each program has a mark in
two hard limits that Linux does not enforce. Their sum is the same for all attempts. Descendants inherit them and can
only lower them, so taking on another attempt's mark would mean raising one. Their seccomp filter keeps them from
changing the first at all.
"""

from __future__ import annotations

import hashlib
import os
import resource
import socket
import sys
from contextlib import suppress

from worker_agent.process.restrictions.seccomp import RLIMIT_LOCKS
from worker_agent.process.supervision.groups import read_status

_UNLIMITED = (1 << 64) - 1

Address = tuple[str, int]


def set_mark(directory: str) -> None:
    """Mark this process as a program of the attempt that has this temporary directory."""
    for kind, value in _mark(directory).items():
        resource.setrlimit(kind, (value, value))


def mark_of(directory: str) -> int:
    """Return the hard limit on file locks that the programs of the attempt with this temporary directory have."""
    return _mark(directory)[RLIMIT_LOCKS]


def find_marked(directories: list[str]) -> dict[str, list[int]]:
    """Return the processes of the attempts that have these temporary directories. Blocks, and raises OSError."""
    found: dict[str, list[int]] = {directory: [] for directory in directories}
    by_mark = {mark_of(directory): found[directory] for directory in directories}
    if by_mark.pop(_hard_limit(0, RLIMIT_LOCKS), None) is not None:
        raise OSError("the worker has a hard limit on file locks (ulimit -Hx); remove it")
    for process_id in map(int, filter(str.isdecimal, os.listdir("/proc") if by_mark else ())):
        with suppress(OSError, KeyError):
            by_mark[_hard_limit(process_id, RLIMIT_LOCKS)].append(process_id)
    return found


def is_own_connection(directory: str, client: Address, server: Address) -> bool:
    """Return whether the client is a program of that attempt, this process, or one that serves all tasks. Blocks."""
    mark, name = _mark(directory), _socket_name(client, server)
    for process_id in map(int, filter(str.isdecimal, reversed(os.listdir("/proc")))):
        with suppress(OSError):
            limits = {kind: _hard_limit(process_id, kind) for kind in mark}
            try:
                if all(limits[kind] >= mark[kind] for kind in mark) and _has_open(process_id, name):
                    return True
            except PermissionError:  # Some programs hide their descriptors. One without memory is merely exiting.
                if limits == mark and "VmRSS" in read_status(process_id):
                    return True
    return False


def _mark(directory: str) -> dict[int, int]:
    number = int.from_bytes(hashlib.sha256(os.fsencode(directory)).digest()[:7])
    wanted = {RLIMIT_LOCKS: (1 << 62) + number, resource.RLIMIT_RSS: (1 << 62) - number}
    return {kind: min(value, _hard_limit(0, kind)) for kind, value in wanted.items()}


def _hard_limit(process_id: int, kind: int) -> int:
    return resource.prlimit(process_id, kind)[1] & _UNLIMITED


def _socket_name(client: Address, server: Address) -> str:
    """Return what the client's descriptor links to in /proc, or ""."""

    def encode(address: Address, prefix: bytes) -> str:
        host = prefix + socket.inet_aton(address[0])
        words = (int.from_bytes(host[at : at + 4], sys.byteorder) for at in range(0, len(host), 4))
        return "".join(f"{word:08X}" for word in words) + f":{address[1]:04X}"

    # A listing can skip an entry while other sockets close.
    for table, prefix in [("tcp", b""), ("tcp6", bytes(10) + b"\xff\xff")] * 3:
        ends = f" {encode(client, prefix)} {encode(server, prefix)} "
        with suppress(FileNotFoundError), open(f"/proc/net/{table}") as lines:
            for line in lines:
                if ends in line:
                    return f"socket:[{line.split()[9]}]"
    return ""


def _has_open(process_id: int, name: str) -> bool:
    for descriptor in os.listdir(directory := f"/proc/{process_id}/fd"):
        with suppress(FileNotFoundError):
            if os.readlink(f"{directory}/{descriptor}") == name:
                return True
    return False
