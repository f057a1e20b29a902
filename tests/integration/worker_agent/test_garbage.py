"""A worker's requests leave no reference cycles, so a steady load needs no full garbage collection."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.garbage import STARTUP, take_garbage
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

REQUESTS = 30
_users = (f"user{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("garbage")


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[LocalCluster]:
    (directory / "sitecustomize.py").write_text(STARTUP.format(directory=str(directory)))
    with app_cluster(directory, "tests.support.apps.cycles:app", workers=1, slots=0) as running:
        yield running


@pytest.fixture(scope="module")
def http(cluster: LocalCluster) -> Iterator[httpx.Client]:
    with httpx.Client(
        base_url=f"http://{gateway_address(cluster, 'w1')}",
        headers={"Authorization": f"Bearer {cluster.client().tokens.create('website')}"},
        limits=httpx.Limits(max_keepalive_connections=0),  # A connection must leave nothing either.
        timeout=WAIT_S,
    ) as client:
        yield client


def assert_no_cycles(directory: Path, request: Callable[[], object]) -> None:
    """Fail if each request leaves an object. Periodic work may leave a few."""
    request()  # The first one imports modules and fills caches.
    take_garbage(directory)
    for _ in range(REQUESTS):
        request()
    found = take_garbage(directory)
    assert max(found.values(), default=0) < REQUESTS // 2, str(found)


def chat(http: httpx.Client, text: str, *, user: str) -> httpx.Request:
    """Sign a user in, and return the request for a streamed turn."""
    token = http.post("/v1/tokens", params={"user": user}).json()["token"]
    body = {"model": "echo", "stream": True, "messages": [{"role": "user", "content": text}]}
    headers = {"Authorization": f"Bearer {token}", "X-Thread-Id": "main"}
    return http.build_request("POST", "/v1/chat/completions", json=body, headers=headers)


@pytest.mark.parametrize(("text", "expected"), [("hello", "hello"), ("fail", '"error"')])
def test_a_turn_leaves_no_cycles(directory: Path, http: httpx.Client, text: str, expected: str) -> None:
    def run_turn() -> None:
        response = http.send(chat(http, text, user=next(_users)))
        assert expected in response.raise_for_status().text

    assert_no_cycles(directory, run_turn)


def test_a_turn_whose_caller_leaves_and_stops_it_leaves_no_cycles(directory: Path, http: httpx.Client) -> None:
    def abandon_turn() -> None:
        user = next(_users)
        response = http.send(chat(http, "stay", user=user), stream=True)
        assert any("stay" in line for line in response.iter_lines())
        response.close()
        http.post("/v1/threads/main/stop", params={"user": user}).raise_for_status()

    assert_no_cycles(directory, abandon_turn)


@pytest.mark.parametrize(
    ("path", "body", "headers", "status"),
    [
        # Without a body. aiohttp itself leaves a cycle if a caller hangs up while it discards one.
        ("/v1/threads/main/messages", "", {"Authorization": "Bearer wrong"}, 401),
        ("/v1/threads/main/messages", "{", {}, 400),
        ("/v1/tasks/missing", "{}", {}, 404),
    ],
)
def test_a_faulty_request_leaves_no_cycles(
    directory: Path, http: httpx.Client, path: str, body: str, headers: dict[str, str], status: int
) -> None:
    def send() -> None:
        assert http.post(path, params={"user": "ann"}, content=body, headers=headers).status_code == status

    assert_no_cycles(directory, send)


def test_a_refusal_under_overload_leaves_no_cycles(
    cluster: LocalCluster, directory: Path, http: httpx.Client, tmp_path: Path
) -> None:
    end = tmp_path / "end"
    blocker = cluster.client().tasks.submit("stutter", {"message": str(end)})
    statuses: list[int] = []

    def is_often_refused() -> bool:
        requests = [chat(http, "hello", user=next(_users)) for _ in range(REQUESTS)]
        with ThreadPoolExecutor(REQUESTS) as threads:
            statuses.extend(response.status_code for response in threads.map(http.send, requests))
        return statuses.count(429) >= 2 * REQUESTS

    take_garbage(directory)
    try:
        wait_until(is_often_refused, "many turns are refused")
        found = take_garbage(directory)
    finally:
        end.touch()
    blocker.result(WAIT_S)
    assert max(found.values(), default=0) < REQUESTS, str(found)


def test_a_handler_process_frees_old_cycles_once_its_memory_has_grown(cluster: LocalCluster) -> None:
    cluster.client().tasks.submit("drop_old_cycle").result(WAIT_S)
