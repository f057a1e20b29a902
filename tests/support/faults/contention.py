"""Make a resource scarce: with a cgroup for each instance, or with a neighbour that uses it up. Linux only."""

from __future__ import annotations

import mmap
import os
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.cluster import unique_name
from tests.support.waiting import wait_until

NEIGHBOURS = 48
BLOCK_BYTES = 1 << 20
_ENTER_CGROUP = """
import os, pathlib, sys
if "worker_agent.main" in sys.orig_argv and "w1" not in sys.orig_argv:
    group = pathlib.Path({parent!r}, str(os.getpid()))
    group.mkdir(exist_ok=True)
    (group / {setting!r}).write_text("{value}")
    (group / "cgroup.procs").write_text("0")
"""


@contextmanager
def limited_instances(site: Path, setting: str, value: int) -> Iterator[None]:
    """Start each provisioned instance in a cgroup (v1) of its own. `site` must be on its PYTHONPATH."""
    controller = setting.partition(".")[0]
    rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    own = [Path(f"/sys/fs/cgroup/{controller}{path}") for _, names, path in rows if controller in names.split(",")]
    if not own or not os.access(own[0], os.W_OK):
        pytest.skip("needs root and cgroup v1")
    parent = own[0] / unique_name("drill")
    parent.mkdir()
    (site / "sitecustomize.py").write_text(_ENTER_CGROUP.format(parent=str(parent), setting=setting, value=value))
    try:
        yield
    finally:
        wait_until(lambda: not any(each.read_text() for each in parent.rglob("tasks")), "the instances have ended")
        for group, _, _ in os.walk(parent, topdown=False):
            os.rmdir(group)


@contextmanager
def _neighbours(step: Callable[[int], object]) -> Iterator[None]:
    """Call `step` over and over with each neighbour's number."""
    done = threading.Event()

    def repeat(number: int) -> None:
        while not done.is_set():
            step(number)

    with ThreadPoolExecutor(NEIGHBOURS) as threads:
        results = threads.map(repeat, range(NEIGHBOURS))
        try:
            yield
        finally:
            done.set()
        list(results)


@contextmanager
def busy_disk(directory: Path) -> Iterator[None]:
    """Keep many reads queued at the disk of `directory`, as a backup would."""
    if not os.major(directory.stat().st_dev):
        pytest.skip("needs a temporary directory on a block device")
    path = directory / "archive"
    path.write_bytes(os.urandom(BLOCK_BYTES) * NEIGHBOURS)
    with ExitStack() as stack:
        file = os.open(path, os.O_RDONLY | os.O_DIRECT)
        stack.callback(os.close, file)
        aligned = stack.enter_context(mmap.mmap(-1, BLOCK_BYTES))
        stack.enter_context(_neighbours(lambda number: os.preadv(file, [aligned], number * BLOCK_BYTES)))
        yield


@contextmanager
def congested_loopback() -> Iterator[None]:
    """Narrow the loopback to 10 Mbit/s, and fill it with transfers. Use it only in a network namespace."""
    subprocess.run("ip link set lo mtu 1500".split(), check=True)
    subprocess.run("tc qdisc add dev lo root tbf rate 10mbit burst 16k latency 200ms".split(), check=True)
    with ExitStack() as stack:
        stack.callback(subprocess.run, "tc qdisc del dev lo root".split(), check=True)
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        senders = [stack.enter_context(socket.create_connection(server.getsockname(), 0.1)) for _ in range(NEIGHBOURS)]
        receivers = [stack.enter_context(server.accept()[0]) for _ in senders]

        def transfer(number: int) -> None:
            with suppress(TimeoutError):
                senders[number].send(bytes(1 << 16))
            with suppress(BlockingIOError):
                receivers[number].recv(1 << 16, socket.MSG_DONTWAIT)

        stack.enter_context(_neighbours(transfer))
        yield
