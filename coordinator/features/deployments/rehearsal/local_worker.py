"""Find out whether a worker runs on this machine, and as whom.

A reload's rehearsal executes what a worker names, and a worker may be compromised. So this module believes only the
kernel. A worker is local if a process here listens on its gRPC port, and:

1. That process is a worker. Otherwise it may forward the port from elsewhere, as Docker's proxy and ssh do. A process
   that only pretends to be a worker gains nothing, because of the third rule.
2. It has the same root directory as this process. The accounts and paths of a container mean something else outside it.
3. This process has its account, or is root and can take it on.
"""

from __future__ import annotations

import ipaddress
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from coordinator.common.config.addresses import LOOPBACK, join_address

_PROGRAMS = {"worker-agent", "worker-agent.exe", "worker_agent.main"}
_PROGRAM_POSITIONS = 4
"""As in `python -P -m worker_agent.main`."""
_LISTEN_STATE = "0A"


class Account(NamedTuple):
    """A user of the operating system."""

    user_id: int
    group_id: int
    group_ids: list[int]


class LocalWorker(NamedTuple):
    """A worker's process on this machine."""

    address: str
    """Where it listens, with no host name, so that an answer from there is its own."""
    account: Account | None
    """None if it is that of this process."""
    environment: dict[str, str]
    """The variables with which it was started."""


class _OtherAccount(Exception):
    """This process cannot act as the worker's account."""


def find_local_workers(port: int) -> Iterator[LocalWorker]:
    """Yield the workers that listen on a port, of any of this machine's addresses."""
    for process in psutil.process_iter():
        found = None
        with suppress(psutil.Error, OSError, _OtherAccount):
            found = _inspect(process, port)
        if found:
            yield found


def _inspect(process: psutil.Process, port: int) -> LocalWorker | None:
    programs = {Path(argument).name for argument in process.cmdline()[:_PROGRAM_POSITIONS]}
    if programs.isdisjoint(_PROGRAMS):
        return None
    if sys.platform == "linux" and not os.path.samefile(f"/proc/{process.pid}/root", "/"):
        return None
    for socket in process.net_connections("tcp"):
        if socket.status == psutil.CONN_LISTEN and socket.laddr and socket.laddr.port == port:
            address = join_address(_host_to_dial(socket.laddr.ip), port)
            return LocalWorker(address, _account_of(process, socket.fd, port), process.environ())
    return None


def _host_to_dial(bound_ip: str) -> str:
    ip = ipaddress.ip_address(bound_ip)
    if isinstance(ip, ipaddress.IPv6Address):
        ip = ip.ipv4_mapped or ip
    return LOOPBACK if ip.is_unspecified else str(ip)


def _account_of(process: psutil.Process, socket_descriptor: int, port: int) -> Account | None:
    """Return the account that a listening process runs as, or None if it is ours. Raises _OtherAccount."""
    if sys.platform != "linux":
        if process.username() != psutil.Process().username():
            raise _OtherAccount
        return None
    import pwd

    # Not the ids of the process, because it could hand its socket to a program such as sudo, which runs as root.
    socket = os.stat(f"/proc/{process.pid}/fd/{socket_descriptor}")
    # It may have replaced the descriptor meanwhile with one that root has given it, such as its standard output.
    if not stat.S_ISSOCK(socket.st_mode) or socket.st_ino not in set(_listening_inodes(port)):
        raise _OtherAccount
    if socket.st_uid == os.geteuid():
        return None
    if os.geteuid() != 0:
        raise _OtherAccount
    try:
        user = pwd.getpwuid(socket.st_uid)
    except KeyError:  # A container may run as a user without a name.
        return Account(socket.st_uid, socket.st_gid, group_ids=[])
    return Account(socket.st_uid, socket.st_gid, group_ids=os.getgrouplist(user.pw_name, socket.st_gid))


def _listening_inodes(port: int) -> Iterator[int]:
    """Yield the inodes of the sockets that listen on a port, which psutil does not tell. See proc_net(5)."""
    for table in Path("/proc/net").glob("tcp*"):
        for row in table.read_text().splitlines()[1:]:
            _, local_address, _, state, _, _, _, _, _, inode, *_ = row.split()
            if state == _LISTEN_STATE and local_address.endswith(f":{port:04X}"):
                yield int(inode)
