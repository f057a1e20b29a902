"""HAProxy repeats the requests of a frozen gateway, and never those of a slow or a busy one."""

from __future__ import annotations

import asyncio
import json
import os
import re
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from functools import partial
from itertools import starmap
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from coordinator.fleet.tasks.edge.model import INSTANCE_HEADER, SILENCE_S_MAX, WATCHED_HEADER, Backend, Edge
from coordinator.fleet.tasks.edge.render.haproxy import RELAY_BACKLOG_MAX, REPEATED_BODY_BYTES_MAX, render_haproxy
from coordinator.local.ports import free_ports
from tests.support.app_cluster import app_cluster
from tests.support.cluster import unique_name
from tests.support.faults.freezing import frozen
from tests.support.faults.tap import Tap
from tests.support.gateway import gateway_address, gateway_cluster
from tests.support.servers.programs import require_program
from tests.support.servers.scripted_model import script
from tests.support.threads import Chats, User, chat_cluster
from tests.support.waiting import WAIT_S, eventually
from tools.dev.debian_package import HAPROXY, NGINX, Package
from tools.dev.proxies import TRAEFIK, Proxy

pytestmark = [pytest.mark.full, pytest.mark.timeout(10 * WAIT_S)]  # The first run downloads the proxies.

REPLY = "finished"
THINKING_S = 62
"""Longer than every timeout of the proxy."""
CROWDED_APP = """
import asyncio
from worker_agent import App

app = App()

@app.task(serial="thread")
async def chat(message: str) -> None:
    await asyncio.Event().wait()
"""


@dataclass
class Request:
    """A POST, or a GET if it has no body."""

    path: str
    body: Any = None
    headers: dict[str, str] = field(default_factory=dict)
    expected: str = REPLY
    """A part of the response."""


class Response(NamedTuple):
    status: int
    text: str


def place_of(user: User) -> str:
    """Return what each request below visits once."""
    return f"{user.name}/model/0"


def task(user: User) -> Request:
    return Request("/v1/tasks/order?wait_s=45", {"place": place_of(user)}, expected='"id"')


def streamed_task(user: User) -> Request:
    return Request("/v1/tasks/order", {"place": place_of(user)}, {"Accept": "text/event-stream"}, "succeeded")


def message(user: User) -> Request:
    return Request("/v1/threads/main/messages", {"task": "chat", "text": script(user.name, REPLY)}, expected="position")


def completion(user: User) -> Request:
    messages = [{"role": "user", "content": script(user.name, REPLY)}]
    return Request("/v1/chat/completions", {"model": "agent", "messages": messages})


def streamed_completion(user: User) -> Request:
    return Request("/v1/chat/completions", completion(user).body | {"stream": True}, {"X-Thread-Id": "main"})


def long_completion(user: User) -> Request:
    """Return the largest request that HAProxy can repeat."""
    request = completion(user)
    history = {"role": "system", "content": ""}
    request.body["messages"].insert(0, history)
    history["content"] = "x" * (REPEATED_BODY_BYTES_MAX - len(json.dumps(request.body)))
    return request


def ag_ui(user: User) -> Request:
    messages = [{"id": "m1", "role": "user", "content": script(user.name, REPLY)}]
    return Request("/v1/ag-ui/chat", {"threadId": "main", "runId": "r", "messages": messages})


def ai_sdk(user: User) -> Request:
    messages = [{"id": "m1", "role": "user", "parts": [{"type": "text", "text": script(user.name, REPLY)}]}]
    return Request("/v1/ai-sdk/chat", {"id": "main", "messages": messages})


def mcp(user: User) -> Request:
    params = {"name": "order", "arguments": {"place": place_of(user)}}
    return Request("/mcp", {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}, expected="answers")


Way = Callable[[User], Request]
WAYS: list[Way] = [task, streamed_task, message, completion, streamed_completion, long_completion, ag_ui, ai_sdk, mcp]


@dataclass
class Site:
    """HAProxy, with a tap between it and the gateways. Its client never retries."""

    port: int
    http: aiohttp.ClientSession
    tap: Tap

    async def send(self, token: str, request: Request, name: str) -> Response:
        headers = {"X-Test-Name": name, "Authorization": f"Bearer {token}", **request.headers}
        method = "GET" if request.body is None else "POST"
        async with self.http.request(method, request.path, json=request.body, headers=headers) as response:
            return Response(response.status, await response.text())

    async def check(self, user: User, request: Request, name: str = "") -> str:
        """Send a request, by default under its user's name, and return its successful response."""
        response = await self.send(user.token, request, name or user.name)
        assert response.status in (200, 202), (request.path, response)
        assert request.expected in response.text, (request.path, response)
        return response.text


async def is_serving(http: aiohttp.ClientSession) -> bool:
    try:
        async with http.get("/health") as response:
            return response.ok
    except aiohttp.ClientConnectionError:
        return False


@asynccontextmanager
async def haproxy_before(directory: Path, gateways: dict[str, str], connections_max: int = 500) -> AsyncIterator[Site]:
    """Run HAProxy for some gateways' addresses. No watcher runs, so a frozen one stays in the configuration."""
    tap = Tap()
    (port,) = free_ports(1)
    listen = f"127.0.0.1:{port}"
    async with AsyncExitStack() as stack:
        backends = [
            Backend(name, await stack.enter_async_context(tap.before(name, address)), weight=1)
            for name, address in gateways.items()
        ]
        config = directory / "haproxy.cfg"
        config.write_text(render_haproxy(Edge(tuple(backends), listen=listen)))
        arguments = ["-f", config.name, "-n", str(connections_max)]
        environment = os.environ | HAPROXY.environment
        process = await asyncio.create_subprocess_exec(
            require_program(HAPROXY), *arguments, cwd=directory, env=environment
        )
        stack.push_async_callback(process.wait)
        stack.callback(process.kill)
        http = await stack.enter_async_context(aiohttp.ClientSession(f"http://{listen}"))
        await eventually("HAProxy serves", lambda: is_serving(http))
        yield Site(port, http, tap)


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chats]:
    with chat_cluster(tmp_path_factory.mktemp("frozen"), "tests.support.apps.protocols:app") as running:
        yield running


@pytest.fixture
async def site(chats: Chats, tmp_path: Path) -> AsyncIterator[Site]:
    gateways = {each: gateway_address(chats.cluster, each) for each in chats.cluster.worker_ids}
    async with haproxy_before(tmp_path, gateways) as running:
        yield running


async def check_turns(user: User, count: int = 1) -> None:
    """Check how many turns a user has had, and that they succeed."""
    tasks = user.chats.client.tasks
    listed = await asyncio.to_thread(tasks.list, user=user.name)
    assert len(listed.tasks) == count
    for each in listed.tasks:
        await asyncio.to_thread(tasks.handle(each.id).result)


async def test_a_turn_whose_response_is_lost_runs_once(chats: Chats, site: Site) -> None:
    """The first gateway starts the turn and is never heard of again. The second one answers for that turn."""

    async def lose_response(way: Way) -> None:
        user = chats.user()
        site.tap.mute(user.name)
        await site.check(user, way(user))
        assert sorted(site.tap.gateways_of(user.name)) == ["w1", "w2"]
        await check_turns(user)
        assert chats.model.visits(user.name) == {"model/0": 1}

    await asyncio.gather(*map(lose_response, WAYS))


async def test_a_repeated_regeneration_runs_once(chats: Chats, site: Site) -> None:
    """It keeps its message's id, and has ended by the time of the repeat."""
    user = chats.user()
    request = ai_sdk(user)
    await site.check(user, request, "first")
    await asyncio.sleep(1.5)  # Or the message would be as recent as the next request.
    request.body["trigger"] = "regenerate-message"
    site.tap.mute(user.name)
    await site.check(user, request)
    assert chats.model.visits(user.name) == {"model/0": 2}


async def test_a_repeat_neither_cancels_its_question_nor_makes_an_answer_a_message(chats: Chats, site: Site) -> None:
    """The chat protocol has the user's next message answer or cancel a question, but a repeat is not a next message."""
    user = chats.user()
    asking = Request("/v1/chat/completions", {"model": "ask_once", "messages": [{"role": "user", "content": "go"}]})
    asking.expected = "Reply YES"
    site.tap.mute("question")
    answer = re.search("YES [0-9]+", await site.check(user, asking, "question"))
    assert answer

    answering = Request(asking.path, {"model": "ask_once", "messages": [{"role": "user", "content": answer[0]}]})
    site.tap.mute("answer")
    response = await site.send(user.token, answering, "answer")
    assert response.status == 409
    assert "ambiguous_retry" in response.text
    await check_turns(user)


async def test_repeats_share_the_wait(chats: Chats, site: Site) -> None:
    """A submission and a long poll lose their gateway late in their wait, and the second one does not start it anew."""
    user = chats.user()
    wait_s = 20
    chats.model.hold(place_of(user))
    submission = Request("/v1/tasks/order", task(user).body, {"Idempotency-Key": "same"}, '"id"')
    task_id = json.loads(await site.check(user, submission))["id"]
    submission.path += f"?wait_s={wait_s}"
    poll = Request(f"/v1/tasks/{task_id}?wait_s={wait_s}", expected="running")

    started_s = time.monotonic()
    waits = asyncio.gather(site.check(user, submission, "submission"), site.check(user, poll, "poll"))
    await asyncio.sleep(wait_s - 2 * SILENCE_S_MAX)
    site.tap.mute("submission")
    site.tap.mute("poll")
    await waits
    assert wait_s - 1 < time.monotonic() - started_s < 1.5 * wait_s
    assert [len(site.tap.gateways_of(name)) for name in ("submission", "poll")] == [2, 2]
    chats.model.release(place_of(user))


async def test_a_silent_stream_is_cut_off_and_resumes(chats: Chats, site: Site) -> None:
    """The caller gets an error and not a clean end. After Last-Event-ID, no event is missing or comes twice."""
    user = chats.user()
    chats.model.hold(place_of(user))
    request = streamed_task(user)
    headers = {"X-Test-Name": "stream", "Authorization": f"Bearer {user.token}", **request.headers}
    async with site.http.post(request.path, json=request.body, headers=headers) as response:
        seen = (await response.content.readuntil(b'"leaving"')).decode()
        await asyncio.to_thread(chats.model.wait_held, place_of(user))
        site.tap.mute("stream")
        chats.model.release(place_of(user))
        with pytest.raises(aiohttp.ClientPayloadError):
            await response.read()

    (task_id,) = re.findall('"id": "([^"]+)"', seen)
    (event_id,) = re.findall("^id: (.+)", seen, re.MULTILINE)
    site.tap.mute(user.name)  # The resumption meets a frozen gateway too.
    rest = await site.check(user, Request(f"/v1/tasks/{task_id}/events", None, {"Last-Event-ID": event_id}, "done"))
    assert "leaving" not in rest


async def test_slow_requests_are_neither_cut_off_nor_repeated(chats: Chats, site: Site) -> None:
    """A model thinks for a minute, while a phone uploads slowly and a request too large to repeat waits too."""

    def too_long_completion(user: User) -> Request:
        request = long_completion(user)
        request.body["messages"][0]["content"] *= 4
        return request

    async def think(way: Way) -> None:
        user = chats.user()
        chats.model.hold(place_of(user))
        answered = asyncio.create_task(site.check(user, way(user)))
        await asyncio.sleep(THINKING_S)
        chats.model.release(place_of(user))
        await answered
        assert len(site.tap.gateways_of(user.name)) == 1

    async def upload(size_bytes: int) -> None:
        user = chats.user()
        body = json.dumps({"name": "ann"}).encode().ljust(size_bytes)
        piece_bytes = size_bytes // 10

        async def pieces() -> AsyncIterator[bytes]:
            for start in range(0, size_bytes, piece_bytes):
                await asyncio.sleep(SILENCE_S_MAX + 1)
                yield body[start : start + piece_bytes]

        headers = {"X-Test-Name": user.name, "Authorization": f"Bearer {user.token}"}
        async with site.http.post("/v1/tasks/greet?wait_s=45", data=pieces(), headers=headers) as response:
            assert "Hello, ann!" in await response.text()
        assert len(site.tap.gateways_of(user.name)) == 1

    await asyncio.gather(*map(think, [*WAYS, too_long_completion]), upload(120_000), upload(800_000))


async def test_a_quiet_call_stays_open(tmp_path: Path) -> None:
    """A WebSocket has no heartbeats, so it must not be watched."""

    async def answer(request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse()
        if not socket.can_prepare(request):
            return web.Response()
        await socket.prepare(request)
        await socket.send_str(await socket.receive_str())
        return socket

    application = web.Application()
    application.router.add_get("/{path:.*}", answer)
    async with TestServer(application) as server, haproxy_before(tmp_path, {"w1": f"127.0.0.1:{server.port}"}) as site:
        async with site.http.ws_connect("/channels/phone/relay") as socket:
            await asyncio.sleep(2 * SILENCE_S_MAX)
            await socket.send_str("still there?")
            assert await socket.receive_str() == "still there?"


async def test_a_busy_gateway_gets_each_request_once(tmp_path: Path) -> None:
    """A crowd waits for admission and is refused. Its next refusals are held for longer than the silence limit."""
    (tmp_path / "crowded.py").write_text(CROWDED_APP)
    with app_cluster(tmp_path, "crowded:app", slots=12) as cluster:
        token = cluster.client().tokens.create("backend")
        gateways = {each: gateway_address(cluster, each) for each in cluster.worker_ids}
        refused_after_s: list[float] = []

        async def insist(site: Site, user: str) -> None:
            for _ in range(3):
                name = unique_name(user)
                # Each has another text, so that HAProxy does not refuse it itself.
                request = Request(f"/v1/threads/{name}/messages?user={user}", {"task": "chat", "text": name})
                started_s = time.monotonic()
                response = await site.send(token, request, name)
                assert response.status in (202, 429), response
                assert len(site.tap.gateways_of(name)) == 1
                if response.status == 429:
                    refused_after_s.append(time.monotonic() - started_s)

        async with haproxy_before(tmp_path, gateways) as site:
            await asyncio.gather(*(insist(site, f"user{number}") for number in range(80)))
        assert max(refused_after_s) > SILENCE_S_MAX


async def test_requests_outlast_the_reload_that_removes_a_frozen_gateway(tmp_path: Path) -> None:
    """Open requests and idle connections stay with the old process, which still lists it. The gateways use TLS."""
    workers = [{"gateway_tls": True}, {"gateway_tls": True, "stateless": True}]
    with gateway_cluster(tmp_path, *workers) as cluster:
        client = cluster.client()
        proxy = Proxy(require_program(HAPROXY), cluster.config_path)
        headers = {"Authorization": f"Bearer {client.tokens.create('web', allow_no_user=True)}"}
        process_id = cluster.process("w2").process_id
        assert process_id

        async def run_tasks(http: aiohttp.ClientSession, seconds: float) -> None:
            posts = [http.post("/v1/tasks/sleep?wait_s=45", json={"seconds": seconds}) for _ in range(4)]
            for response in await asyncio.gather(*posts):
                assert (await response.json())["state"] == "succeeded"

        def connect() -> aiohttp.ClientSession:
            connector = aiohttp.TCPConnector(keepalive_timeout=WAIT_S)
            return aiohttp.ClientSession(f"http://{proxy.address}", headers=headers, connector=connector)

        with proxy.running():
            async with connect() as waiting, connect() as idle:
                await eventually("HAProxy serves", lambda: is_serving(idle))
                await run_tasks(idle, seconds=0)
                waits = asyncio.create_task(run_tasks(waiting, seconds=2 * SILENCE_S_MAX))
                await asyncio.sleep(1.5 * SILENCE_S_MAX)
                with frozen(process_id):
                    await waits
                    await eventually("w2 is removed", lambda: "server w2 " not in proxy.file.read_text())
                    await run_tasks(idle, seconds=0)
        assert len(client.tasks.list().tasks) == 12


async def test_callers_that_take_every_connection_are_served(chats: Chats, tmp_path: Path) -> None:
    """No connection is then left for a relay."""
    connections_max = 2 * RELAY_BACKLOG_MAX
    gateways = {"w1": gateway_address(chats.cluster, "w1")}
    authorization = f"Authorization: Bearer {chats.service_token}"
    request = f"GET /v1/threads/main?user=ann HTTP/1.1\r\nHost: a\r\n{authorization}\r\nConnection: close\r\n\r\n"

    async def ask(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(request.encode())
            assert INSTANCE_HEADER.lower().encode() in await reader.read()

    async with haproxy_before(tmp_path, gateways, connections_max=connections_max) as site:
        await ask(*await asyncio.open_connection("127.0.0.1", site.port))  # HAProxy queues unknown tokens.
        connections = [await asyncio.open_connection("127.0.0.1", site.port) for _ in range(connections_max + 50)]
        await asyncio.gather(*starmap(ask, connections))


@pytest.mark.parametrize("package", [NGINX, HAPROXY, TRAEFIK], ids=lambda package: package.program)
async def test_a_caller_cannot_ask_for_heartbeats(chats: Chats, package: Package) -> None:
    """nginx and Traefik would take them for a broken gateway."""
    proxy = Proxy(require_program(package), chats.cluster.config_path)
    headers = {"Authorization": f"Bearer {chats.user().token}", WATCHED_HEADER: "refused by a gateway"}
    with proxy.running():
        async with aiohttp.ClientSession(f"http://{proxy.address}") as http:
            await eventually(f"{proxy.name} serves", lambda: is_serving(http))
            async with http.get("/v1/models", headers=headers) as response:
                assert response.status == 200


async def test_every_way_to_start_a_turn_survives_a_frozen_gateway(chats: Chats, site: Site) -> None:
    """The worker also owns half of the users. When it thaws, it finds the old requests, and runs none again."""
    users: list[User] = []

    async def send_until_one_meets_it(way: Way, requests: asyncio.TaskGroup) -> None:
        while True:
            user = chats.user()
            users.append(user)
            requests.create_task(site.check(user, way(user)))
            await eventually("the request arrives", partial(site.tap.gateways_of, user.name))
            if site.tap.gateways_of(user.name)[0] == "w2":
                return

    with chats.frozen("w2"):
        async with asyncio.TaskGroup() as requests:
            for way in WAYS:
                await send_until_one_meets_it(way, requests)
    for user in users:
        await check_turns(user)
