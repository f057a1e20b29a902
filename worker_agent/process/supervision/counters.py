"""Read how much CPU time, disk and TCP traffic some processes have used. Linux only."""

from __future__ import annotations

import functools
import logging
import os
import re
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PF_FORKNOEXEC = 0x40
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, _INET_DIAG_INFO = 4, 20, 0x301, 2
_CONNECTED_STATES = 0xFFF & ~(1 << 6 | 1 << 10)
"""All but TIME_WAIT and LISTEN."""
_INODE_OFFSET, _ATTRIBUTES_OFFSET, _BYTES_ACKED_OFFSET = 84, 88, 124
"""The first two are in a netlink message with an `inet_diag_msg`, and the last in an attribute with a `tcp_info`."""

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
        self._credits = [0, 0]
        """For a child that was reaped just after its parent was read. The parent's next sample repeats its use."""
        self._sockets: dict[int, int] = {}
        self._inherited: set[int] = set()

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

        def is_still_counted(process_id: int) -> bool:
            while process_id in before and process_id not in self._processes:
                process_id = before[process_id].parent
            return process_id in self._processes

        counted, used = [each for process_id, each in before.items() if is_still_counted(process_id)], []
        for index, credit in enumerate(self._credits):
            change = sum(each[index] for each in self._processes.values()) - sum(each[index] for each in counted)
            used.append(max(0, change - credit))
            self._credits[index] = max(0, -change)
        return used[0] / _TICKS_PER_S, used[1], self._take_traffic()

    def _take_traffic(self) -> int:
        inodes = {inode for process_id in self._processes for inode in _socket_inodes(process_id)}
        if inodes - self._sockets.keys() - self._inherited:  # A fork holds the connections of all users.
            self._inherited |= inodes.intersection(_socket_inodes(os.getpid()))
        inodes -= self._inherited
        totals = dict(_tcp_bytes()) if inodes else {}
        before = self._sockets
        self._sockets = {inode: max(totals.get(inode, 0), before.get(inode, 0)) for inode in inodes}
        return sum(total - before.get(inode, 0) for inode, total in self._sockets.items())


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


def _tcp_bytes() -> Iterator[tuple[int, int]]:
    """Yield the inode of each TCP connection, and the bytes that it has sent and received. See sock_diag(7)."""
    try:
        for message in (*_list_connections(socket.AF_INET), *_list_connections(socket.AF_INET6)):
            for kind, attribute in _records(message[_ATTRIBUTES_OFFSET:], "HH"):
                if kind == _INET_DIAG_INFO:
                    (inode,) = struct.unpack_from("I", message, _INODE_OFFSET)
                    yield inode, sum(struct.unpack_from("QQ", attribute, _BYTES_ACKED_OFFSET))
    except OSError as error:
        _warn_once(error.strerror)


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
