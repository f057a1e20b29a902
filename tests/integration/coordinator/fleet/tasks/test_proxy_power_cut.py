"""HAProxy in front of a machine that loses power, and so never closes its connections."""

import os
import select
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest

from coordinator.fleet.tasks.edge.model import SILENCE_S_MAX, Backend, Edge
from coordinator.fleet.tasks.edge.render.haproxy import render_haproxy
from tests.support.faults.hosts import run_on_hosts
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.debian_package import HAPROXY
from tools.dev.hosts import on_host, set_link

pytestmark = [pytest.mark.full, pytest.mark.timeout(10 * WAIT_S)]  # The first run downloads the proxy.

GATEWAY = """
from aiohttp import web

async def handle(request):
    call = web.WebSocketResponse()
    if not call.can_prepare(request):
        return web.Response()
    await call.prepare(request)
    async for _ in call:
        pass

web.run_app(web.Application(middlewares=[web.middleware(lambda request, handler: handle(request))]), port=7501)
"""
HANDSHAKE = (
    b"GET / HTTP/1.1\r\nHost: proxy\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
EMPTY_FRAME = b"\x81\x80\x00\x00\x00\x00"


def test_a_call_is_closed_although_the_caller_keeps_talking(tmp_path: Path) -> None:
    """Only then does Twilio connect to another gateway. Each word would otherwise restart the proxy's idle timeout."""
    run_on_hosts(cut_power_during_call, tmp_path, require_program(HAPROXY))


def cut_power_during_call(directory: Path, haproxy: Path) -> None:
    config = directory / "haproxy.cfg"
    config.write_text(render_haproxy(Edge((Backend("w1", "10.9.0.1:7501", weight=1),), listen="127.0.0.1:8080")))
    subprocess.Popen(on_host(1, sys.executable, "-c", GATEWAY))
    subprocess.Popen([haproxy, "-f", config.name, "-n", "10"], cwd=directory, env=os.environ | HAPROXY.environment)
    with wait_until(try_to_call, "a call is connected") as call, suppress(ConnectionError):
        set_link(1, "down")
        deadline_s = time.monotonic() + 1.5 * WAIT_S
        while time.monotonic() < deadline_s:
            call.sendall(EMPTY_FRAME)
            is_readable, _, _ = select.select([call], [], [], 0.5)
            if is_readable and not call.recv(1_000):
                return
        pytest.fail("the call is still open")


def test_requests_go_to_the_other_machine(tmp_path: Path) -> None:
    """Some meet an open connection to the dead one, and some try to open one."""
    run_on_hosts(cut_power_between_requests, tmp_path, require_program(HAPROXY))


def cut_power_between_requests(directory: Path, haproxy: Path) -> None:
    backends = (Backend("w1", "10.9.0.1:7501", weight=1), Backend("w2", "10.9.0.2:7501", weight=1))
    config = directory / "haproxy.cfg"
    config.write_text(render_haproxy(Edge(backends, listen="127.0.0.1:8080")))
    for host in (1, 2):
        subprocess.Popen(["nsenter", f"--net=/run/netns/h{host}", sys.executable, "-c", GATEWAY])
        wait_until(partial(is_answered, f"10.9.0.{host}:7501"), f"gateway {host} listens")
    subprocess.Popen([haproxy, "-f", config.name, "-n", "100"], cwd=directory, env=os.environ | HAPROXY.environment)
    wait_until(partial(is_answered, "127.0.0.1:8080"), "HAProxy listens")
    with ThreadPoolExecutor(10) as callers:
        assert all(callers.map(is_answered, ["127.0.0.1:8080"] * 2))
        subprocess.run(["ip", "link", "set", "v1", "down"], check=True)
        assert all(callers.map(is_answered, ["127.0.0.1:8080"] * 10))


def is_answered(address: str) -> bool:
    with suppress(OSError), closing(HTTPConnection(address, timeout=2 * SILENCE_S_MAX)) as connection:
        connection.request("POST", "/v1/tasks/chat", "{}")
        return connection.getresponse().status == 200
    return False


def try_to_call() -> socket.socket | None:
    call = socket.socket()
    with suppress(OSError):
        call.connect(("127.0.0.1", 8080))
        call.sendall(HANDSHAKE)
        if call.recv(1_000).startswith(b"HTTP/1.1 101"):
            return call
    call.close()
    return None
