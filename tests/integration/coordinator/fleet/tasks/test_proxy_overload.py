"""Real proxies absorb what would cost an overloaded gateway CPU time, and never make its overload an outage."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import NamedTuple

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from coordinator.client import mint_user_token
from coordinator.common.config.addresses import split_address
from coordinator.fleet.tasks.edge.model import ANONYMOUS_HEADER, INSTANCE_HEADER, USER_HEADER, Backend
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.forking import run_clusterctl
from tests.support.gateway import gateway_address, gateway_cluster
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, eventually
from tools.dev.debian_package import HAPROXY, NGINX, Package
from tools.dev.proxies import TRAEFIK, Proxy

pytestmark = [
    pytest.mark.behaviour,
    pytest.mark.full,
    pytest.mark.timeout(10 * WAIT_S),  # The first run downloads the proxies.
]

APP = """
import asyncio
from worker_agent import App, Context

app = App()

@app.task(serial="thread", chat=True)
async def chat(ctx: Context, message: str) -> str:
    if message == "ask":
        await ctx.wait_for("payment", senders="user", prompt="Pay?")
    await asyncio.Event().wait()
    return message
"""
NEW_TURNS = {
    "/v1/tasks/chat?wait_s=20": {"message": "hello"},
    "/v1/threads/main/messages": {"task": "chat", "text": "hello"},
    "/v1/chat/completions": {"model": "chat", "messages": [{"role": "user", "content": "hello"}]},
    "/v1/ai-sdk/chat": {
        "id": "main",
        "messages": [{"id": "1", "role": "user", "parts": [{"type": "text", "text": "hello"}]}],
    },
}
"""By path, a body that starts a turn there."""


@pytest.fixture(params=[HAPROXY, NGINX, TRAEFIK], ids=["haproxy", "nginx", "traefik"])
def proxy(request: pytest.FixtureRequest, tmp_path: Path) -> Proxy:
    return Proxy(require_program(request.param), tmp_path / "cluster.toml")


class StandInGateway:
    """Fails when a test says so, which a real gateway does only on a machine that is slow enough."""

    def __init__(self) -> None:
        self.is_healthy = True
        self.drops_requests = False
        self.connections: set[object] = set()
        """Those that have carried a request other than a health check or a slow one."""
        self.failed_checks = 0
        self.slow_requests = 0
        self.may_answer = asyncio.Event()

    async def handle(self, request: web.BaseRequest) -> web.Response:
        assert request.transport is not None
        if request.path == "/health":
            self.failed_checks += not self.is_healthy
            return web.Response(status=200 if self.is_healthy else 503)
        if request.path.endswith("/slow"):
            self.slow_requests += 1
            await self.may_answer.wait()
            if self.drops_requests:
                self.drops_requests = False
                request.transport.abort()
            return web.Response()
        self.connections.add(request.transport)
        if self.drops_requests:
            request.transport.abort()
        return web.Response()


@asynccontextmanager
async def two_gateways_behind(proxy: Proxy) -> AsyncIterator[list[StandInGateway]]:
    gateways = [StandInGateway(), StandInGateway()]
    async with RawTestServer(gateways[0].handle) as first, RawTestServer(gateways[1].handle) as second:
        backends = [Backend(f"w{each.port}", f"127.0.0.1:{each.port}", weight=5) for each in (first, second)]
        with proxy.running_for(backends):
            await wait_until_serving(proxy)
            yield gateways


async def status_for_new_client(proxy: Proxy, path: str = "/v1/tasks/chat") -> int:
    async with aiohttp.request("POST", f"http://{proxy.address}{path}", json={}) as response:
        return response.status


async def wait_until_serving(proxy: Proxy) -> None:
    async def is_serving() -> bool:
        try:
            async with aiohttp.request("GET", f"http://{proxy.address}/health") as response:
                return response.ok
        except aiohttp.ClientConnectionError:
            return False

    await eventually(f"{proxy.name} is ready", is_serving)


async def test_new_clients_cost_a_gateway_no_connection(proxy: Proxy) -> None:
    """That holds while open requests take a third of the proxy's connections."""
    slow_count = 170
    async with two_gateways_behind(proxy) as gateways, asyncio.TaskGroup() as group:
        for _ in range(slow_count):
            group.create_task(status_for_new_client(proxy, "/slow"))
        await eventually("all are open", lambda: sum(each.slow_requests for each in gateways) == slow_count)
        for _ in range(10):
            statuses = await asyncio.gather(*(status_for_new_client(proxy) for _ in range(10)))
            assert statuses == 10 * [200]
        for gateway in gateways:
            gateway.may_answer.set()
    assert sum(len(each.connections) for each in gateways) <= 40


async def test_gateways_that_all_look_unhealthy_are_still_used(proxy: Proxy) -> None:
    async with two_gateways_behind(proxy) as gateways:
        for gateway in gateways:
            gateway.is_healthy = False
            gateway.drops_requests = True
        if proxy.name == "nginx":  # It makes no checks, but counts the requests that fail.
            for _ in range(10):
                assert await status_for_new_client(proxy) == 502
        else:
            await eventually("both fail their checks", lambda: all(each.failed_checks >= 3 for each in gateways))

        for gateway in gateways:
            gateway.drops_requests = False
        assert await status_for_new_client(proxy) == 200


@pytest.mark.parametrize("path", ["/slow", "/v1/tasks/slow"], ids=["unwatched", "watched"])
async def test_haproxy_repeats_a_request_although_all_checks_have_failed_meanwhile(tmp_path: Path, path: str) -> None:
    proxy = Proxy(require_program(HAPROXY), tmp_path / "cluster.toml")
    async with two_gateways_behind(proxy) as gateways:
        status = asyncio.create_task(status_for_new_client(proxy, path))
        await eventually("it has arrived", lambda: any(each.slow_requests for each in gateways))
        for gateway in gateways:
            gateway.is_healthy = False
        await eventually("both fail their checks", lambda: all(each.failed_checks >= 3 for each in gateways))

        for gateway in gateways:
            gateway.drops_requests = True
            gateway.may_answer.set()
        assert await status == 200


class Answer(NamedTuple):
    status: int
    content_type: str
    body: str
    retry_after_s: int
    is_from_gateway: bool


class Callers:
    """Users who all have the same address, and differ only in their tokens."""

    def __init__(self, proxy: Proxy, http: aiohttp.ClientSession, tokens: dict[str, str]) -> None:
        self._proxy = proxy
        self._http = http
        self._tokens = tokens

    async def post(self, user: str, path: str, body: object) -> Answer:
        headers = {"Authorization": f"Bearer {self._tokens[user]}"}
        async with self._http.post(f"http://{self._proxy.address}{path}", json=body, headers=headers) as response:
            return Answer(
                status=response.status,
                content_type=response.content_type,
                body=(await response.text()).strip(),
                retry_after_s=int(response.headers.get("Retry-After", 0)),
                is_from_gateway="X-Instance-Id" in response.headers,
            )

    async def say(self, user: str, text: str = "hello", *, thread: str = "main") -> Answer:
        return await self.post(user, f"/v1/threads/{thread}/messages", {"task": "chat", "text": text})

    async def repeat_until_held(self, user: str, path: str) -> None:
        """Send a request again as soon as it is refused. A loaded machine may need several tries to be quick enough."""
        refusal = answer = await self.post(user, path, NEW_TURNS[path])
        while answer.is_from_gateway:
            assert answer.status == 429, answer
            answer = await self.post(user, path, NEW_TURNS[path])
        assert refusal.is_from_gateway
        # Only the owner can say that a refusal is definite.
        body = refusal.body.replace('"definite": true', '"definite": false')
        assert (answer.status, answer.content_type, answer.body) == (429, refusal.content_type, body)
        assert answer.retry_after_s >= 1

    async def obey_retry_after(self, user: str) -> None:
        for _ in range(3):
            refusal = await self.say(user)
            assert (refusal.status, refusal.is_from_gateway) == (429, True)
            await asyncio.sleep(refusal.retry_after_s)


async def test_haproxy_holds_only_a_request_that_is_repeated_too_soon(tmp_path: Path) -> None:
    """The turns keep their slots, so the cluster stays full on any machine."""
    (tmp_path / "crowded.py").write_text(APP)
    crowd = [f"user{number}" for number in range(80)]
    proxy = Proxy(require_program(HAPROXY), tmp_path / "cluster.toml")
    with app_cluster(tmp_path, "crowded:app", workers=1, slots=12) as cluster, proxy.running():
        client = cluster.client()
        tokens = {user: client.tokens.create(user, user=user) for user in (*crowd, "ann", "bob", "hasty", "patient")}
        await wait_until_serving(proxy)
        async with aiohttp.ClientSession() as http:
            callers = Callers(proxy, http, tokens)
            await callers.say("ann", "ask")
            await eventually("ann is asked", lambda: client.threads.read("main", user="ann").approvals)
            (approval,) = client.threads.read("main", user="ann").approvals
            await callers.say("bob")
            await asyncio.gather(*map(callers.say, crowd))

            await asyncio.gather(
                *(callers.repeat_until_held("hasty", path) for path in NEW_TURNS),
                callers.obey_retry_after("patient"),
            )

            # A refusal concerns neither another user's equal request, nor the same user's answer or Stop.
            refusals = await asyncio.gather(callers.say("ann", thread="other"), callers.say("bob", thread="other"))
            assert [each.status for each in refusals] == [429, 429]
            other, answer, stop = await asyncio.gather(
                callers.say("patient", thread="other"),
                callers.post("ann", f"/v1/threads/main/approvals/{approval.id}", True),
                callers.post("bob", "/v1/threads/main/stop", {}),
            )
            assert other.is_from_gateway
            assert answer.status == 204
            assert stop.status < 300


class CountingTap:
    """Passes connections on to a gateway, and counts those that carry a token."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.connections: set[asyncio.StreamReader] = set()

    async def pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        gateway_reader, gateway_writer = await asyncio.open_connection(*split_address(self._address))
        await asyncio.gather(self._copy(reader, gateway_writer), self._copy(gateway_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                if b"Bearer junk" in data:
                    self.connections.add(reader)
                writer.write(data)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with gateway_cluster(tmp_path_factory.mktemp("cluster"), {}) as running:
        yield running


@pytest.mark.parametrize("package", [HAPROXY, NGINX], ids=lambda package: package.program)
async def test_an_invalid_token_costs_a_gateway_no_connection(
    cluster: LocalCluster, package: Package, tmp_path: Path
) -> None:
    """With gateway_tls, each would be a handshake."""
    proxy = Proxy(require_program(package), tmp_path / "cluster.toml")
    tap = CountingTap(gateway_address(cluster, "w1"))
    server = await asyncio.start_server(tap.pass_on, "127.0.0.1")
    backend = Backend("w1", f"127.0.0.1:{server.sockets[0].getsockname()[1]}", weight=1)
    async with server, aiohttp.ClientSession(headers={"Authorization": "Bearer junk"}) as http:
        with proxy.running_for([backend]):
            await wait_until_serving(proxy)
            for _ in range(100):
                async with http.post(f"http://{proxy.address}/v1/tasks/chat", json={"message": "hi"}) as response:
                    assert response.status == 401
    assert len(tap.connections) <= 10  # HAProxy has a pool for each of its threads.


async def test_a_gateway_marks_exactly_the_responses_that_haproxy_limits(cluster: LocalCluster) -> None:
    """A valid token counts only on a route that checks it."""
    valid = cluster.client().tokens.create("web", allow_no_user=True)
    async with aiohttp.ClientSession(f"http://{gateway_address(cluster, 'w1')}") as http:
        for token, path, is_anonymous in [
            (valid, "/v1/models", False),
            ("junk", "/v1/models", True),
            (valid, "/v1/tasks/unknown", False),
            (valid, "/health", True),
            (valid, "/chat", True),
            (valid, "/nowhere", True),
        ]:
            async with http.get(path, headers={"Authorization": f"Bearer {token}"}) as response:
                assert INSTANCE_HEADER in response.headers
                assert (ANONYMOUS_HEADER in response.headers) == is_anonymous, path
                assert USER_HEADER not in response.headers

        numbers = []
        for user, ttl_s in [("ann", 100), ("ann", 200), ("bob", 100)]:
            headers = {"Authorization": f"Bearer {mint_user_token(valid, user, ttl_s=ttl_s)}"}
            async with http.get("/v1/models", headers=headers) as response:
                numbers.append(int(response.headers[USER_HEADER]))
        assert numbers[0] == numbers[1] != numbers[2]


def test_the_option_for_a_load_balancer_in_front(cluster: LocalCluster) -> None:
    def render(*arguments: str) -> str:
        done = run_clusterctl("--config", cluster.config_path, "lb", "render", *arguments)
        return done.stdout + done.stderr

    config = render("haproxy", "--trusted-proxy", "10.0.0.0/24", "--trusted-proxy", "2001:db8::1")
    assert "acl is_trusted_proxy src 10.0.0.0/24 2001:db8::1/128\n" in config
    assert "use an address, or a network" in render("haproxy", "--trusted-proxy", "cdn.example")
    assert "leave out --trusted-proxy" in render("nginx", "--trusted-proxy", "10.0.0.0/24")
