"""Read the kernel's counters of TCP connections. See sock_diag(7).

A socket belongs to the attempt that created it, wherever its descriptor goes. It is known by its inode at first, and by
its cookie once it has been listed, because the notice with its final counters has no inode.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import time
from collections import Counter
from collections.abc import Iterable, Iterator

from worker_agent.process.tracing.use import Use

FAMILIES = {"TCP": socket.AF_INET, "TCPv6": socket.AF_INET6}
"""By the kernel's name for a socket's protocol."""
UNCOUNTED_BYTES = 128 << 10
"""The price of a connection whose counters are lost: what Linux buffers for a new one."""
CONNECTIONS_MAX = 2048
"""For one attempt. Each makes the listings slower for everyone."""
SOCKETS_MAX = 1 << 16
"""Nothing reports the end of a socket that never connects, so the oldest are forgotten."""

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, _INET_DIAG_INFO = 4, 20, 0x301, 2
_CONNECTED_STATES = 0xFFF & ~(1 << 6 | 1 << 10)
"""All but TIME_WAIT and LISTEN."""
_TCP_DESTROY_GROUPS = 0b101
"""The kernel tells these the final counters of each connection, for IPv4 and IPv6."""
_NOTICES_MAX = 8192
_IDENTITY = struct.Struct("=60xQ16xI")
"""The cookie and the inode, in a netlink message with an `inet_diag_msg`. Its attributes follow."""
_BYTES_ACKED_OFFSET = 124
"""In an attribute with a `tcp_info`."""


class Connections:
    """The TCP sockets of all attempts. The methods raise OSError."""

    def __init__(self) -> None:
        self.notices: socket.socket | None = None
        """Call `read_notices` when it is readable. It gets those of the whole machine, so it is open only in need."""
        self.cookies: dict[int, int] = {}
        """By inode."""
        self._unlisted: dict[int, Use] = {}
        """By inode."""
        self._listed: dict[int, tuple[Use, int, int]] = {}
        """The owner, the inode and the bytes counted, by cookie."""

    def adopt(self, inode: int, use: Use) -> bool:
        """Give a socket an owner. Return False if it has one."""
        if inode in self.cookies or inode in self._unlisted:
            return False
        if not self.notices:
            self.notices = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)
            self.notices.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
            self.notices.bind((0, _TCP_DESTROY_GROUPS))
        self._unlisted[inode] = use
        if len(self._unlisted) > SOCKETS_MAX:
            del self._unlisted[next(iter(self._unlisted))]
        return True

    def count(self, families: Iterable[int] = FAMILIES.values(), port: bytes = b"") -> set[int]:
        """Charge the open connections, or only those to a port in network byte order. Return their inodes."""
        found, counts = set(), Counter[Use]()
        for family in families if self.notices else ():
            for message in list_connections(family, port):
                cookie, inode = _IDENTITY.unpack_from(message)
                if use := self._unlisted.pop(inode, None):
                    self.cookies[inode], self._listed[cookie] = cookie, (use, inode, 0)
                if cookie in self._listed:
                    self._charge(cookie, message)
                    found.add(inode)
                    counts[use := self._listed[cookie][0]] += bool(inode)
                    if counts[use] > CONNECTIONS_MAX:
                        use.problem = f"the programs had more than {CONNECTIONS_MAX} TCP connections"
        return found

    def read_notices(self) -> None:
        """Charge the connections that have ended."""
        price_bytes = 0
        for _ in range(_NOTICES_MAX):
            try:
                assert self.notices
                message = self.notices.recv(1 << 12, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                price_bytes = UNCOUNTED_BYTES  # Some were dropped. Whoever has filled the buffer pays.
                continue
            if (cookie := _IDENTITY.unpack_from(message)[0]) in self._listed:
                self._charge(cookie, message)
                self.remove(cookie).network_bytes += price_bytes

    def remove(self, cookie: int) -> Use:
        """Forget a connection, and return its owner."""
        use, inode, _ = self._listed.pop(cookie)
        del self.cookies[inode]
        return use

    def forget(self, use: Use) -> None:
        """Forget the sockets of an attempt that has ended."""
        self._unlisted = {inode: owner for inode, owner in self._unlisted.items() if owner is not use}
        for cookie in [cookie for cookie, each in self._listed.items() if each[0] is use]:
            self.remove(cookie)
        if self.notices and not self._unlisted and not self._listed:
            self.notices.close()
            self.notices = None

    def _charge(self, cookie: int, message: bytes) -> None:
        use, inode, counted = self._listed[cookie]
        for kind, attribute in _records(message[_IDENTITY.size :], "HH"):
            if kind == _INET_DIAG_INFO:
                total = sum(struct.unpack_from("QQ", attribute, _BYTES_ACKED_OFFSET))
                use.network_bytes += max(0, total - counted)
                use.active_at_s, self._listed[cookie] = time.monotonic(), (use, inode, total)


def list_connections(family: int, port: bytes = b"") -> Iterator[bytes]:
    """Yield a message for each of the machine's connections. Raises OSError."""
    query = struct.pack("BBBxI2x2s44x", family, socket.IPPROTO_TCP, 1 << _INET_DIAG_INFO - 1, _CONNECTED_STATES, port)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(struct.pack("IHH8x", 16 + len(query), _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST) + query)
        while True:
            for kind, message in _records(kernel.recv(1 << 16), "IH"):
                if kind == _SOCK_DIAG_BY_FAMILY:
                    yield message
                elif error := -struct.unpack_from("i", message, 16)[0]:
                    raise OSError(error, os.strerror(error), "sock_diag")
                else:
                    return


def failed_connections() -> int:
    """Return how many of the machine's connections have failed before they were established."""
    with open("/proc/self/net/snmp", "rb") as file:
        names, values = (line.split() for line in file if line.startswith(b"Tcp:"))
    return int(values[names.index(b"AttemptFails")])


def _records(data: bytes, header: str) -> Iterator[tuple[int, bytes]]:
    """Split netlink's messages or attributes, whose header is a length and a type."""
    start = 0
    while start < len(data):
        length, kind = struct.unpack_from(header, data, start)
        yield kind, data[start : start + length]
        start += (length + 3) & ~3
