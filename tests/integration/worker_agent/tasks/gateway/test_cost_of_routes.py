"""No route lets one user take the worker's loop or its memory.

The tests go through the gateway's own table of routes, so they cover a new route too. They hold each to two rules:

1. The Python calls of a request are those of an ordinary one, plus what its user is charged for.
2. However many requests a user sends, slowly or without reading the responses, the worker grows by under 200 MB.

The worker counts its charges, but makes nobody wait for them. That is quicker, and harder on its memory.
"""

from __future__ import annotations

import asyncio
import json
import re
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from coordinator.client import ClusterClient, mint_user_token
from coordinator.common.config.addresses import split_address
from coordinator.common.config.settings import WorkerSettings
from tests.support.app_cluster import app_cluster
from tests.support.apps.costly import app
from tests.support.calls import read_counts
from tests.support.costly_requests import (
    APP,
    LONG_THREAD,
    SHAPES,
    History,
    Request,
    Shape,
    build,
    send_unread,
    store_history,
)
from tests.support.gateway import gateway_address, gateway_process
from tests.support.unpaced import read_charged_s
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.tasks.gateway.routes import KEEPALIVE_S
from worker_agent.tasks.gateway.server import Gateway
from worker_agent.tasks.gateway.usage import FOLLOWERS_MAX, OPEN_REQUESTS_MAX

pytestmark = [
    pytest.mark.full,
    pytest.mark.cpu_bound,
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"),
]

ORDINARY_CALLS_MAX = 20_000
"""A request with its turn."""
CALL_S = 0.35e-6
"""The least that a user must be charged for each further call."""
TRIES = 3
GROWTH_BYTES_MAX = 200 << 20
STARTUP = """
import sys
if any(each.endswith(("worker-agent", "gateway.process")) for each in sys.orig_argv):
    from tests.support.calls import count_in
    from tests.support.unpaced import count_charges_in
    count_charges_in({directory!r})
    count_in({directory!r})
"""


class Route(NamedTuple):
    method: str
    path: str


def list_routes() -> list[Route]:
    """Return the routes of a gateway that has every optional one, and the app's webhooks."""

    async def create() -> Gateway:
        services = {name: Mock() for name in ("cluster", "verifier", "credentials", "clock", "health", "unserved")}
        sign_in = Mock(issuer="https://issuer.example.com", audience="https://agent.example.com")
        return Gateway(WorkerSettings(), webhook_host=Mock(), sign_in=sign_in, cluster_version=lambda: 3, **services)

    table = asyncio.run(create()).router.routes()
    routes = [Route(each.method, each.resource.canonical) for each in table if each.resource and each.method != "HEAD"]
    return routes + [Route("POST", path) for path in app.webhooks]


ROUTES = list_routes()
REFUSING_PATHS = {
    "/v1/tokens",
    "/connections/{name}/callback",
    "/.well-known/oauth-protected-resource",
    "/.well-known/oauth-protected-resource/mcp",
}
"""The routes that are not for a user token, or that this cluster does not have."""
SEARCH = Route("GET", "/v1/threads/{id}/search")
every_route = pytest.mark.parametrize("route", ROUTES, ids=" ".join)


class Cost(NamedTuple):
    status: int
    uncharged_calls: int


@dataclass
class Worker:
    """A worker, and the user who sends it requests."""

    client: ClusterClient
    directory: Path
    address: str
    process_id: int
    service_token: str
    token: str
    history: History

    def call(self, request: Request, *, token: str = "") -> int:
        """Return the status of a response once it has been read, or 0 if the connection was closed."""
        with ThreadPoolExecutor(1) as pool, socket.create_connection(split_address(self.address), WAIT_S) as connection:
            pool.submit(connection.sendall, request.encode(token or self.token))  # The response may begin first.
            with suppress(ConnectionError, HTTPException), closing(HTTPResponse(connection)) as response:
                response.begin()
                # A stream may never end. It sends a comment when it has nothing else to send.
                while (line := response.readline()) and not line.startswith(b": keepalive"):
                    pass
                return response.status
        return 0

    @contextmanager
    def flooding(self, data: bytes) -> Iterator[list[socket.socket]]:
        """Send as many copies of a request as a user may have open, and yield their connections."""
        with ThreadPoolExecutor(OPEN_REQUESTS_MAX) as pool, ExitStack() as stack:
            connections = pool.map(partial(send_unread, self.address), [data] * OPEN_REQUESTS_MAX)
            yield [stack.enter_context(each) for each in connections]

    def wait_for_turns(self) -> None:
        def has_ended() -> bool:
            return not self.client.tasks.list(user="eve", states=["waiting", "running"]).tasks

        wait_until(has_ended, "the user's turns have ended")

    def restore(self) -> None:
        """Store the small things that requests change, anew."""
        self.call(build("DELETE", "/v1/threads/{id}", Shape(), self.history))
        self.wait_for_turns()
        self.call(build("POST", "/v1/threads/{id}/messages", Shape(), self.history))
        self.call(build("PUT", "/v1/schedules/{name}", Shape(), self.history))
        self.wait_for_turns()

    def measure(self, request: Request) -> Cost:
        """Return what a request costs, without the turn that it may leave running."""
        calls_before = read_counts(self.directory)
        charged_before_s = read_charged_s(self.directory)
        status = self.call(request)
        calls = read_counts(self.directory) - calls_before
        charged_s = read_charged_s(self.directory) - charged_before_s
        self.wait_for_turns()
        return Cost(status, uncharged_calls=calls - round(charged_s / CALL_S))

    def wait_until_quiet(self) -> None:
        """Wait until the worker charges no more work."""
        charged_s = -1.0
        while charged_s != read_charged_s(self.directory):
            charged_s = read_charged_s(self.directory)
            time.sleep(0.2)

    @contextmanager
    def growing_little(self, name: str) -> Iterator[None]:
        before_bytes = self.reset_peak()
        yield
        assert self.memory_bytes("VmHWM") - before_bytes < GROWTH_BYTES_MAX, name

    def memory_bytes(self, name: str) -> int:
        status = Path(f"/proc/{self.process_id}/status").read_text()
        found = re.search(rf"{name}:\s*(\d+) kB", status)
        assert found
        return int(found[1]) << 10

    def reset_peak(self) -> int:
        Path(f"/proc/{self.process_id}/clear_refs").write_text("5")
        return self.memory_bytes("VmRSS")


@contextmanager
def _start(directory: Path) -> Iterator[Worker]:
    (directory / "sitecustomize.py").write_text(STARTUP.format(directory=str(directory)))
    with app_cluster(directory, APP, workers=1) as cluster:
        address = gateway_address(cluster, "w1")
        service_token = cluster.client().tokens.create("web")
        token = mint_user_token(service_token, "eve", allow_schedules=True, ttl_s=3_600)
        process_id = gateway_process(cluster, "w1").pid
        history = store_history(address, token)
        yield Worker(
            cluster.client(), directory, address, process_id, service_token=service_token, token=token, history=history
        )


@pytest.fixture(scope="module")
def worker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    with _start(tmp_path_factory.mktemp("cluster")) as started:
        for route in ROUTES:  # Imports do not count.
            if route.method == "POST":
                started.call(build(*route, Shape(), started.history))
        yield started


@cache
def shape(name: str) -> Shape:
    return SHAPES[name]()


def requests_for(route: Route, worker: Worker) -> Iterator[tuple[str, Request]]:
    """Yield an ordinary request, and one of each shape that makes a difference to the route, with their names."""
    ordinary = build(*route, Shape(), worker.history)
    yield "ordinary", ordinary
    for name in SHAPES if ordinary.body else ():
        request = build(*route, shape(name), worker.history)
        if len(request.body) != len(ordinary.body):
            yield name, request


@every_route
def test_a_request_makes_only_the_calls_that_its_user_is_charged_for(worker: Worker, route: Route) -> None:
    """It is the same if the request is refused. The least of some tries leaves out the worker's periodic work."""
    worker.restore()
    for name, request in requests_for(route, worker):
        with worker.growing_little(name):
            cost = worker.measure(request)
        assert cost.status < 500, name
        if name == "ordinary" and route.path not in REFUSING_PATHS:  # Or no shape would reach the route's own code.
            assert cost.status not in (400, 404), "tell `costly_requests.build` what this route takes"
        if request.chunk_bytes or route == SEARCH:  # Each kind has a fixed share of the loop, for all users together.
            continue
        for _ in range(TRIES - 1):
            if cost.uncharged_calls > ORDINARY_CALLS_MAX:
                cost = worker.measure(request)
        assert cost.uncharged_calls <= ORDINARY_CALLS_MAX, name


@every_route
def test_unread_responses_take_little_memory(worker: Worker, route: Route) -> None:
    request = build(*route, Shape(thread=LONG_THREAD), worker.history)
    if route.path.startswith("/v1/ag-ui"):  # Without a message, the response is the whole thread.
        request = replace(request, body=json.dumps(json.loads(request.body) | {"messages": []}).encode())
    with worker.growing_little("unread"), worker.flooding(request.encode(worker.token)) as connections:
        for each in connections:
            with suppress(ConnectionError):
                each.recv(1)
        worker.wait_until_quiet()
    worker.wait_for_turns()


@pytest.mark.parametrize("route", [each for each in ROUTES if each.method not in ("GET", "DELETE")], ids=" ".join)
def test_bodies_that_never_end_take_little_memory(worker: Worker, route: Route) -> None:
    data = build(*route, Shape(text="a" * 4_000_000), worker.history).encode(worker.token)
    with worker.growing_little("stalled"), worker.flooding(data[:-1]):
        worker.wait_until_quiet()
        assert worker.call(Request("GET", "/v1/threads"), token=mint_user_token(worker.service_token, "ann")) == 200


@pytest.mark.parametrize("path", app.webhooks)
async def test_a_websocket_takes_little_memory(worker: Worker, path: str) -> None:
    """Any webhook's path takes one, with its sender's signature. A message that is too long closes it."""
    headers = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "13"}
    handshake = Request("GET", path, headers=headers | {"Sec-WebSocket-Key": "a" * 22 + "=="})
    mask = bytes(4)
    pings = (b"\x89\xfd" + mask + bytes(125)) * 8_000
    endless_message = b"\x81\xff" + (1 << 40).to_bytes(8) + mask + bytes(len(pings))
    for frames in (pings, endless_message):
        with worker.growing_little("frames"), send_unread(worker.address, handshake.encode("")) as connection:
            assert b" 101 " in connection.recv(1_000)
            connection.settimeout(1)
            with suppress(OSError):  # The worker has closed the connection, or has stopped reading.
                for _ in range(2 * GROWTH_BYTES_MAX // len(frames)):
                    connection.sendall(frames)


def test_a_user_with_too_many_streams_can_still_send_messages(worker: Worker) -> None:
    follow = Request("GET", "/v1/threads/new/events").encode(worker.token)
    with worker.flooding(follow) as connections:
        statuses = [int(each.recv(12)[9:]) for each in connections]
        assert Counter(statuses) == {200: FOLLOWERS_MAX, 429: OPEN_REQUESTS_MAX - FOLLOWERS_MAX}
        assert worker.call(build("POST", "/v1/threads/{id}/messages", Shape(), worker.history)) == 202


def test_a_slow_reader_gets_every_event_once(worker: Worker) -> None:
    """Its subscription ends whenever it is a page behind, and keepalives fall due in the middle of events."""
    request = Request("GET", f"/v1/threads/{LONG_THREAD}/events")
    positions: list[int] = []
    with send_unread(worker.address, request.encode(worker.token)) as connection:
        response = HTTPResponse(connection)
        response.begin()
        time.sleep(1.5 * KEEPALIVE_S)
        with closing(response):
            while len(positions) < 30:
                line = response.readline()
                if line.startswith(b"data: "):
                    positions.append(json.loads(line.removeprefix(b"data: "))["position"])
    assert positions == list(range(1, 31))


@pytest.mark.parametrize("has_user_tokens", [True, False], ids=["user tokens", "one service token"])
def test_five_hundred_users_behind_one_address_are_refused_nothing(worker: Worker, has_user_tokens: bool) -> None:
    with ExitStack() as stack:
        for number in range(500):
            user = f"user{number}"
            token = mint_user_token(worker.service_token, user) if has_user_tokens else worker.service_token
            follow = Request("GET", f"/v1/threads/new/events?user={user}")
            connection = stack.enter_context(send_unread(worker.address, follow.encode(token)))
            assert connection.recv(12).endswith(b"200")
            assert worker.call(Request("GET", f"/v1/threads?user={user}"), token=token) == 200
