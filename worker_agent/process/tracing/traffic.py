"""Follow the system calls with which a process gets and uses sockets.

The kernel counts TCP, so only the calls that make a connection stop. It does not count datagrams, and a filter cannot
tell a `write` to a socket from any other. So a process is *stepped* while it has a datagram socket: all its calls stop.
For a DNS lookup, those are about ten.

The threads of a process, and only they, share their descriptors; the filter sees to that.
"""

from __future__ import annotations

import ctypes
import errno
import os
import random
import socket
import struct
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress

from worker_agent.process.restrictions import kernel
from worker_agent.process.supervision.usage import DESCRIPTORS_MAX
from worker_agent.process.tracing.connections import FAMILIES, UNCOUNTED_BYTES, Connections, failed_connections
from worker_agent.process.tracing.use import UnmeasurableError, Use

UNSEEN_BYTES_PER_S = 125_000_000
"""The price of the time for which a connection was open, if it ended before the tracer could list it: 1 Gbps."""
ERASED_BYTES = UNSEEN_BYTES_PER_S // 10
"""The same for the 100 ms between two reports. A second `connect` can erase a connection's counters."""

_DATAGRAMS = ("UDP", "UDPv6", "PING", "PINGv6")
_DESCRIPTOR_POSITIONS = {"sendfile": (0, 1), "splice": (0, 2)}
_MESSAGE = struct.Struct("32xQQ8xI4x")
"""The address and size of the control data, and the bytes transferred, in a `struct mmsghdr`."""
_HEADER_BYTES = 56
"""The size of the `struct msghdr` with which it begins."""
_CONTROL = struct.Struct("Qii")
_MESSAGES_MAX, _CONTROL_BYTES_MAX = 1024, 4096
_SCAN_BATCH = 64

Call = Generator[None, int, None]
"""Starts before a system call. If it yields, it gets the call's result, which is negative for an error."""


class Traffic:
    """The sockets of one process. The methods raise OSError and UnmeasurableError."""

    def __init__(self, use: Use, connections: Connections, interrupt: Callable[[], None]) -> None:
        """`interrupt` makes each running thread of the process stop once."""
        self.is_stepped = False
        self.may_have_closed = False
        """Whether to check at the next call that it still has a datagram socket."""
        self._use = use
        self._connections = connections
        self._interrupt = interrupt
        self._opening: set[int] = set()
        """The threads in a call that adds a descriptor, which a scan could miss."""
        self._closing: dict[int, range] = {}
        """The descriptors that each thread is closing or replacing."""
        self._transferring: dict[int, set[int]] = {}
        """The descriptors of each thread's transfer, without those that have been closed or replaced since it began."""

    @property
    def is_scan_due(self) -> bool:
        """Whether a scan may show that it need not be stepped any longer."""
        return self.is_stepped and self.may_have_closed and not self._opening

    def scan(self, thread: int, *, adopts: bool) -> Iterator[None]:
        """Set `is_stepped` from the descriptors of a stopped thread. With `adopts`, also count its TCP sockets.

        Yields after each batch. No call of the process may be followed until the end.
        """
        if len(names := os.listdir(f"/proc/{thread}/fd")) > DESCRIPTORS_MAX:
            raise UnmeasurableError(f"had more than {DESCRIPTORS_MAX} open files")
        has_datagrams = False
        for start in range(0, len(names), _SCAN_BATCH):
            has_datagrams |= self._inspect(thread, names[start : start + _SCAN_BATCH], adopts)
            yield
        self.is_stepped, self.may_have_closed = has_datagrams, False

    def sample(self, thread: int, *, adopts: bool) -> None:
        """Look for a socket that came from a process that is not traced, or that was moved while the tracer looked."""
        names = os.listdir(f"/proc/{thread}/fd")
        if self._inspect(thread, random.sample(names, min(len(names), _SCAN_BATCH)), adopts):
            self._step()

    def follow(self, thread: int, name: str, arguments: Sequence[int]) -> Call:
        """Follow a call in `seccomp.traced_calls`."""
        if name.startswith(("socket", "dup", "fcntl")):
            self._opening.add(thread)
            try:
                if name == "socket" and arguments[0] & 0xFFFFFFFF in FAMILIES.values():
                    yield from self._create(thread, arguments[1] & 0xF)
                elif name in ("dup2", "dup3"):
                    yield from self._close(thread, arguments[1], arguments[1])
                else:
                    yield
            finally:
                self._opening.discard(thread)
        elif name == "connect":
            yield from self._connect(thread, *arguments[:2])
        elif name.startswith("accept"):
            yield from self._accept(thread, arguments[0])
        elif name.startswith("close"):
            is_datagram = _identify(thread, arguments[0])[0] in _DATAGRAMS
            yield from self._close(thread, arguments[0], arguments[1 if name == "close_range" else 0])
            self.may_have_closed |= is_datagram
        else:
            yield from self._transfer(thread, name, arguments)

    def _close(self, thread: int, first: int, last: int) -> Call:
        closed = self._closing[thread] = range(first & 0xFFFFFFFF, (last & 0xFFFFFFFF) + 1)
        try:
            yield
        finally:
            self._closing.pop(thread, None)
        for descriptors in list(self._transferring.values()):
            descriptors -= {each for each in descriptors if each in closed}

    def _inspect(self, thread: int, names: list[str], adopts: bool) -> bool:
        sockets = [_identify(thread, int(name)) for name in names]
        if adopts and sum(self._connections.adopt(inode, self._use) for kind, inode in sockets if kind in FAMILIES):
            self._connections.count()
        has_datagrams = any(kind in _DATAGRAMS for kind, _ in sockets)
        self._use.has_used_datagrams |= has_datagrams
        return has_datagrams

    def _step(self) -> None:
        if not self.is_stepped:
            self.is_stepped = self._use.has_used_datagrams = True
            self._interrupt()

    def _create(self, thread: int, kind: int) -> Call:
        if kind == socket.SOCK_DGRAM:
            self._step()
        if (result := (yield)) >= 0 and kind == socket.SOCK_STREAM:
            self._adopt_new(thread, result)

    def _accept(self, thread: int, listener: int) -> Call:
        is_tcp = _identify(thread, listener)[0] in FAMILIES
        if (result := (yield)) >= 0 and (is_tcp or not _identify(thread, result)[0].startswith("UNIX")):
            family, inode = self._adopt_new(thread, result)
            if inode not in self._connections.count([family]):  # It has been reset, but its data can still be read.
                self._use.network_bytes += UNCOUNTED_BYTES

    def _adopt_new(self, thread: int, descriptor: int) -> tuple[int, int]:
        kind, inode = _identify(thread, descriptor)
        if kind not in FAMILIES:
            raise UnmeasurableError("closed a socket that another of its threads was opening")
        self._connections.adopt(inode, self._use)
        return FAMILIES[kind], inode

    def _connect(self, thread: int, descriptor: int, address: int) -> Call:
        kind, inode = _identify(thread, descriptor)
        if kind not in FAMILIES:
            # Another thread may have put a TCP socket there for the duration of the call.
            if (yield) in (0, -errno.EINPROGRESS) and (not kind or _identify(thread, descriptor)[1] != inode):
                self._connections.count()
                self._use.network_bytes += ERASED_BYTES
            return
        connections, family = self._connections, [FAMILIES[kind]]
        connections.adopt(inode, self._use)
        if was_connected := inode in connections.cookies:
            connections.count(family)
        start_s, failures = time.monotonic(), failed_connections()
        if (result := (yield)) == -errno.ECONNREFUSED:
            return
        port = _read(thread, address, 4)[2:]  # It only shortens the listing.
        is_open = inode in connections.count(family, port) or inode in connections.count(family)
        if was_connected and not is_open and inode in connections.cookies:
            connections.remove(connections.cookies[inode]).network_bytes += ERASED_BYTES
            connections.adopt(inode, self._use)
        elif not is_open and (not result or (result == -errno.EINPROGRESS and failed_connections() == failures)):
            self._use.network_bytes += min(ERASED_BYTES, int((time.monotonic() - start_s) * UNSEEN_BYTES_PER_S))

    def _transfer(self, thread: int, name: str, arguments: Sequence[int]) -> Call:
        descriptors = {arguments[each] & 0xFFFFFFFF for each in _DESCRIPTOR_POSITIONS.get(name, (0,))}

        def is_datagram() -> bool:
            return any(_identify(thread, each)[0] in _DATAGRAMS for each in descriptors)

        def messages(count: int) -> list[tuple[int, ...]]:
            size_bytes = min(count & 0xFFFFFFFF, _MESSAGES_MAX) * _MESSAGE.size
            data = _read_all(thread, arguments[1], _HEADER_BYTES if name == "sendmsg" else size_bytes)
            return list(_MESSAGE.iter_unpack(data.ljust(size_bytes, b"\0")))

        was_datagram = is_datagram()
        if name in ("sendmsg", "sendmmsg") and not was_datagram:
            _refuse_passing(thread, messages(arguments[2] if name == "sendmmsg" else 1))
        kept = self._transferring[thread] = set(descriptors)
        try:
            result = yield
        finally:
            self._transferring.pop(thread, None)
        # Another thread may have put a datagram socket there. Then it is still there, or has been closed meanwhile.
        closing = list(self._closing.values())
        was_closed = kept != descriptors or any(each in closed for closed in closing for each in descriptors)
        if result > 0 and (was_datagram or was_closed or is_datagram()):
            self._use.network_bytes += sum(each[2] for each in messages(result)) if "mmsg" in name else result


def _refuse_passing(thread: int, messages: list[tuple[int, ...]]) -> None:
    """The receiver of a datagram socket would not be stepped."""
    if sum(each[1] for each in messages) > _CONTROL_BYTES_MAX:
        raise UnmeasurableError(f"sent over {_CONTROL_BYTES_MAX} bytes of control data in one call")
    for address, size_bytes, _ in messages:
        data = memoryview(_read_all(thread, address, size_bytes))
        while len(data) >= _CONTROL.size:
            length, *kind = _CONTROL.unpack_from(data)
            if kind == [socket.SOL_SOCKET, socket.SCM_RIGHTS]:
                passed = set(data[_CONTROL.size : min(length, len(data)) & ~3].cast("i"))
                if any(_identify(thread, each)[0] in _DATAGRAMS for each in passed):
                    raise UnmeasurableError("passed a UDP socket over a Unix socket")
            data = data[max(_CONTROL.size, length + 7 & ~7) :]


def _identify(thread: int, descriptor: int) -> tuple[str, int]:
    """Return a socket's protocol and inode, or "" and 0. Containers refuse `pidfd_getfd`, which would tell more."""
    try:
        if (target := os.readlink(path := f"/proc/{thread}/fd/{ctypes.c_int(descriptor).value}")).startswith("socket:"):
            return os.getxattr(path, "system.sockprotoname")[:-1].decode(), int(target[8:-1])
    except OSError as error:
        if isinstance(error, PermissionError):
            raise
    return "", 0


def _read(thread: int, address: int, size_bytes: int) -> bytes:
    """Read memory, as far as that is possible."""
    with suppress(OSError):
        return kernel.read_memory(thread, address, size_bytes)
    return b""


def _read_all(thread: int, address: int, size_bytes: int) -> bytes:
    """A call can use memory that the tracer cannot read, such as a page that is only writable."""
    if len(data := _read(thread, address, size_bytes)) < size_bytes:
        raise UnmeasurableError("had a message header in unreadable memory")
    return data
