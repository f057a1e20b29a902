"""Add latency to the link of a network host (hosts.py). Many kernels for containers lack netem, which would do it."""

from __future__ import annotations

import select
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

ETH_P_ALL = 3
SOL_PACKET, PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING = 263, 15, 23
FRAME_BYTES_MAX = 1 << 17
BUFFER_BYTES = 4 << 20
POLL_S = 0.005


@contextmanager
def delayed(host: int, delay_s: float) -> Iterator[None]:
    """Delay each frame to and from a host, by carrying it between the host's cable and the hub."""
    _ip_link("add slow type veth peer name slow-hub", "set slow up", "set slow-hub master hub up")
    has_ended = threading.Event()
    with _open(f"v{host}") as cable, _open("slow") as hub:
        carrier = threading.Thread(target=_carry, args=(cable, hub, delay_s, has_ended), daemon=True)
        carrier.start()
        _ip_link(f"set v{host} nomaster")
        try:
            yield
        finally:
            has_ended.set()
            carrier.join()
    _ip_link("delete slow", f"set v{host} master hub")


def _ip_link(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", "link", *command.split()], check=True)


def _open(device: str) -> socket.socket:
    end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    end.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)  # Virtual devices leave checksums and segmentation undone.
    end.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
    end.bind((device, ETH_P_ALL))
    return end


def _carry(one: socket.socket, other: socket.socket, delay_s: float, has_ended: threading.Event) -> None:
    waiting: deque[tuple[float, socket.socket, bytes]] = deque()
    while not has_ended.is_set():
        readable, _, _ = select.select([one, other], [], [], POLL_S)
        for source in readable:
            target = other if source is one else one
            waiting.append((time.monotonic() + delay_s, target, source.recv(FRAME_BYTES_MAX)))
        while waiting and waiting[0][0] <= time.monotonic():
            _, target, frame = waiting.popleft()
            with suppress(OSError):  # Like any link, it may drop a frame.
                target.send(frame)
