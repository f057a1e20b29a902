"""The link for an MCP server, whose documents are served without a socket."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from urllib.parse import parse_qsl, urlsplit

import httpx2
import pytest

from coordinator.common.model.errors import TaskError
from coordinator.common.model.hosts import Address, parse_address
from worker_agent import App, Context
from worker_agent.common.sandbox import network
from worker_agent.connections import McpServer
from worker_agent.testing import AppTester

MCP_URL = "https://mcp.example.com/mcp"
RESOURCE_URL = "https://mcp.example.com/.well-known/oauth-protected-resource/mcp"
ISSUER = "https://auth.example.com"
METADATA_PATH = "/.well-known/oauth-authorization-server"
PRIVATE_URLS = ["http://localhost:8500/x", "https://sso.internal/x", "https://[::ffff:a9fe:a9fe]/x"]

Web = dict[str, httpx2.Response]


@pytest.fixture
def web(monkeypatch: pytest.MonkeyPatch) -> Web:
    """The response for each URL. Any other is not found."""
    responses: Web = {}

    async def respond(_: httpx2.AsyncHTTPTransport, request: httpx2.Request) -> httpx2.Response:
        assert str(request.url) not in PRIVATE_URLS
        return responses.get(str(request.url), httpx2.Response(404))

    def resolve(name: str) -> tuple[list[Address], list[Address]]:
        known = {"localhost": "127.0.0.1", "sso.internal": "10.0.0.7"}
        return [parse_address("8.8.8.8" if name.endswith(".com") else known.get(name, name))], []

    monkeypatch.setattr(network, "_resolve", resolve)
    monkeypatch.setattr(httpx2.AsyncHTTPTransport, "handle_async_request", respond)
    return responses


def resource(issuer: str) -> httpx2.Response:
    return httpx2.Response(200, json={"resource": MCP_URL, "authorization_servers": [issuer]})


def metadata(issuer: str, authorize_path: str = "/authorize") -> httpx2.Response:
    endpoints = {"authorization_endpoint": issuer + authorize_path, "token_endpoint": f"{issuer}/token"}
    return httpx2.Response(200, json={"issuer": issuer, **endpoints})


def redirect(location: str) -> httpx2.Response:
    return httpx2.Response(302, headers={"Location": location})


async def ask_for_link(*, client_id: str = "app", allowed_hosts: tuple[str, ...] = ()) -> str:
    app = App()
    notes = McpServer("notes", MCP_URL, client_id=client_id, client_secret="hush", allowed_hosts=allowed_hosts)
    app.connection(notes, url="https://agents.example.com")

    @app.task(serial="thread", summarize=False)
    async def chat(ctx: Context, message: str) -> None:
        await ctx.connection(notes).connect()

    async with AppTester(app) as tester:
        turn = await tester.post("chat", "Connect my notes", user="ann", thread="main")
        if not tester.waits_for(turn):
            await tester.result(turn)
        question = tester.transcript("main", user="ann")[-1]
        return str(re.findall(r"https://\S+", question.text)[0])


async def test_a_server_that_signs_in_with_google_is_asked_for_a_refresh_token(web: Web) -> None:
    """Without one, the user would have to connect again every hour. Google also spells its issuer in two ways."""
    google = "https://accounts.google.com"
    web[RESOURCE_URL] = resource(f"{google}/")
    web[google + METADATA_PATH] = metadata(google, "/o/oauth2/v2/auth")
    query = dict(parse_qsl(urlsplit(await ask_for_link()).query))
    assert query["access_type"] == "offline"
    assert query["prompt"] == "consent"


async def test_documents_may_have_moved_within_their_origin(web: Web) -> None:
    web[RESOURCE_URL] = redirect("/resource")
    web["https://mcp.example.com/resource"] = resource(ISSUER)
    web[ISSUER + METADATA_PATH] = redirect(f"/api/auth{METADATA_PATH}")
    web[f"{ISSUER}/api/auth{METADATA_PATH}"] = metadata(ISSUER)
    link = await ask_for_link()
    assert link.startswith(f"{ISSUER}/authorize?")
    assert "access_type" not in link


@pytest.mark.parametrize(
    "location", ["https://other.example.com/moved", "http://auth.example.com/moved", ISSUER + METADATA_PATH]
)
async def test_a_redirect_to_another_origin_or_in_a_circle_finds_nothing(web: Web, location: str) -> None:
    web[RESOURCE_URL] = resource(ISSUER)
    web[location] = metadata(ISSUER)
    web[ISSUER + METADATA_PATH] = redirect(location)
    with pytest.raises(TaskError, match="names no authorization server"):
        await ask_for_link()


@pytest.mark.parametrize("url", PRIVATE_URLS)
@pytest.mark.parametrize("place", ["challenge", "issuer", "registration", "token", "revocation"])
async def test_a_server_cannot_name_a_private_address(web: Web, place: str, url: str) -> None:
    """No request goes there, now or later."""
    if place == "challenge":
        web[MCP_URL] = httpx2.Response(401, headers={"WWW-Authenticate": f'Bearer resource_metadata="{url}"'})
    web[RESOURCE_URL] = resource(url if place == "issuer" else ISSUER)
    web[ISSUER + METADATA_PATH] = httpx2.Response(200, json=metadata(ISSUER).json() | {f"{place}_endpoint": url})
    with pytest.raises(TaskError, match="private or local"):
        await ask_for_link(client_id="")


async def test_the_app_may_allow_a_private_authorization_server(web: Web) -> None:
    """A company signs in at its own."""
    issuer = "https://sso.internal"
    web[RESOURCE_URL] = resource(issuer)
    web[issuer + METADATA_PATH] = metadata(issuer)
    assert (await ask_for_link(allowed_hosts=("sso.internal",))).startswith(issuer)


async def test_an_endless_document_is_not_read_to_its_end(web: Web) -> None:
    """Nor is it decompressed."""

    async def spaces() -> AsyncIterator[bytes]:
        for _ in range(100):
            yield b" " * 100_000
        pytest.fail("10 MB were read")

    web[RESOURCE_URL] = httpx2.Response(200, content=spaces(), headers={"Content-Encoding": "gzip"})
    with pytest.raises(TaskError, match="names no authorization server"):
        await ask_for_link()
