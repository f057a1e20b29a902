"""Read how much CPU time, disk and TCP traffic some processes have used. Linux only."""

from __future__ import annotations

import errno
import functools
import logging
import os
import re
import socket
import struct
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cachetools import LRUCache

from worker_agent.process.supervision.usage import DESCRIPTORS_MAX

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PF_FORKNOEXEC = 0x40
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, _INET_DIAG_INFO = 4, 20, 0x301, 2
_CONNECTED_STATES = 0xFFF & ~(1 << 6 | 1 << 10)
"""All but TIME_WAIT and LISTEN."""
_TCP_DESTROY_GROUPS = 0b101
"""The kernel tells these the final counters of each connection, for IPv4 and IPv6."""
_NOTICES_MAX = 1024
_COOKIE_OFFSET, _INODE_OFFSET, _ATTRIBUTES_OFFSET, _BYTES_ACKED_OFFSET = 60, 84, 88, 124
"""The first three are in a netlink message with an `inet_diag_msg`, the last in an attribute with a `tcp_info`."""

_log = logging.getLogger(__name__)


class _Process(NamedTuple):
    """Its counters include the children that it has reaped."""

    cpu_ticks: int
    disk_bytes: int
    parent: int
    is_starting: bool


class Counters:
    """Follows a changing set of descendants of this process."""

    def __init__(self) -> None:
        self._processes: dict[int, _Process] = {}
        self._credits = [Counter[int](), Counter[int]()]
        """For a child that was reaped just after its parent was read. The parent's next sample repeats its use."""
        self._inodes: set[int] = set()
        self._inherited: set[int] = set()
        self._counted_bytes: LRUCache[int, int] = LRUCache(DESCRIPTORS_MAX)
        """By the cookie of a connection, since a closed one has no inode."""
        self._notices: socket.socket | None = None

    def close(self) -> None:
        """Stop listening for closed connections."""
        if self._notices:
            self._notices.close()
            self._notices = None

    @property
    def started(self) -> list[int]:
        """The processes of the last sample, except new forks: this process blocks until they execute their program."""
        return [process_id for process_id, each in self._processes.items() if not each.is_starting]

    def take(self, processes: list[int]) -> tuple[float, int, int]:
        """Return the CPU seconds, disk bytes and network bytes since the last call. Blocks."""
        before, self._processes = self._processes, {}
        for process_id in processes:
            with suppress(FileNotFoundError, ProcessLookupError, IndexError):
                self._processes[process_id] = _read_process(process_id, before.get(process_id))

        def survivor(process_id: int) -> int:
            while process_id in before and process_id not in self._processes:
                process_id = before[process_id].parent
            return process_id

        # Each process has its own balance. One that ignores SIGCHLD never gets the counters of its children, and in
        # one sum, each that exits would cancel out the use of the others.
        used = []
        for index, credit in enumerate(self._credits):
            changes = Counter({process_id: each[index] for process_id, each in self._processes.items()})
            for process_id, each in before.items():
                changes[survivor(process_id)] -= each[index]
            self._credits[index] = -changes
            for process_id in credit.keys() & before.keys():
                changes[survivor(process_id)] -= credit[process_id]
            used.append((+changes).total())
        return used[0] / _TICKS_PER_S, used[1], self._take_traffic()

    def _take_traffic(self) -> int:
        inodes = {inode for process_id in self._processes for inode in _socket_inodes(process_id)}
        if inodes - self._inodes - self._inherited:  # A fork holds the connections of all users.
            self._inherited |= inodes.intersection(_socket_inodes(os.getpid()))
        self._inodes, used_bytes = inodes - self._inherited, 0
        try:
            if self._inodes and not self._notices:
                self._notices = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)
                self._notices.setblocking(False)
                self._notices.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
                self._notices.bind((0, _TCP_DESTROY_GROUPS))
            for family in (socket.AF_INET, socket.AF_INET6) if self._inodes else ():
                for cookie, inode, total in _tcp_bytes(_list_connections(family)):
                    if inode in self._inodes:
                        used_bytes += max(0, total - self._counted_bytes.get(cookie, 0))
                        self._counted_bytes[cookie] = total
            for cookie, _, total in _tcp_bytes(_read_notices(self._notices) if self._notices else ()):
                used_bytes += max(0, total - self._counted_bytes.pop(cookie, total))
        except OSError as error:
            _warn_once(error.strerror)
        if not self._inodes and not self._counted_bytes:
            self.close()
        return used_bytes


def _read_process(process_id: int, before: _Process | None) -> _Process:
    fields = Path(f"/proc/{process_id}/stat").read_bytes().rpartition(b")")[2].split()
    parent, cpu_ticks = int(fields[1]), sum(map(int, fields[11:15]))
    disk_bytes = before.disk_bytes if before else 0
    with suppress(PermissionError, FileNotFoundError):  # It is exiting, or cannot be inspected.
        text = Path(f"/proc/{process_id}/io").read_bytes()
        disk_bytes = sum(map(int, re.findall(rb"\n(?:read|write)_bytes: (\d+)", text)))
    is_fork = parent == os.getpid() and bool(int(fields[6]) & _PF_FORKNOEXEC)
    return _Process(cpu_ticks, disk_bytes, parent, is_fork and cpu_ticks < _TICKS_PER_S)


def _socket_inodes(process_id: int) -> Iterator[int]:
    with suppress(OSError):
        for name in os.listdir(directory := f"/proc/{process_id}/fd"):
            with suppress(FileNotFoundError):
                if (target := os.readlink(f"{directory}/{name}")).startswith("socket:["):
                    yield int(target[8:-1])


def _tcp_bytes(messages: Iterable[bytes]) -> Iterator[tuple[int, int, int]]:
    """Yield each connection's cookie, its inode, and the bytes that it has sent and received. See sock_diag(7)."""
    for message in messages:
        for kind, attribute in _records(message[_ATTRIBUTES_OFFSET:], "HH"):
            if kind == _INET_DIAG_INFO:
                (cookie,) = struct.unpack_from("Q", message, _COOKIE_OFFSET)
                (inode,) = struct.unpack_from("I", message, _INODE_OFFSET)
                yield cookie, inode, sum(struct.unpack_from("QQ", attribute, _BYTES_ACKED_OFFSET))


def _read_notices(kernel: socket.socket) -> Iterator[bytes]:
    for _ in range(_NOTICES_MAX):
        try:
            yield kernel.recv(1 << 12)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:  # Some were dropped.
                raise


def _list_connections(family: int) -> Iterator[bytes]:
    query = struct.pack("BBBxI48x", family, socket.IPPROTO_TCP, 1 << _INET_DIAG_INFO - 1, _CONNECTED_STATES)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(struct.pack("IHH8x", 16 + len(query), _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST) + query)
        while True:
            for kind, message in _records(kernel.recv(1 << 16), "IH"):
                if kind == _SOCK_DIAG_BY_FAMILY:
                    yield message
                elif error := -struct.unpack_from("i", message, 16)[0]:
                    raise OSError(error, os.strerror(error))
                else:
                    return


def _records(data: bytes, header: str) -> Iterator[tuple[int, bytes]]:
    """Split netlink's messages or attributes, whose header is a length and a type."""
    start = 0
    while start < len(data):
        length, kind = struct.unpack_from(header, data, start)
        yield kind, data[start : start + length]
        start += (length + 3) & ~3


@functools.cache
def _warn_once(reason: str) -> None:
    _log.warning("the network use of programs is not measured, because sock_diag failed: %s", reason)
