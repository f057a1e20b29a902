"""The rules of connections, with the real owner in virtual time, and Authlib's server called without a socket."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from urllib.parse import parse_qsl, urlsplit

import pytest

from coordinator.api.v1.connection_pb2 import AuthorizationResponse, OAuthRequest
from coordinator.api.v1.task_pb2 import ReceiveAuthorizationRequest
from coordinator.apps.connections.model import turn_of_state
from coordinator.apps.threads.codes import find_code
from coordinator.common.model.errors import InvalidRequest, Refused, TaskError
from tests.support.servers.oauth import CLIENT_ID, CLIENT_SECRET, OAuthServer
from worker_agent import App, Context, NotConnected, Outage, PermanentError, Step, current_context
from worker_agent.channels import Channel, Incoming, Outgoing
from worker_agent.common import oauth_http as http
from worker_agent.connections import Connection, Gmail, McpServer
from worker_agent.connections.declarations import GMAIL_SCOPE
from worker_agent.testing import AppTester

ANN = "ann@example.com"


class Pager(Channel):
    """A channel that only collects what it is to send."""

    name = "pager"

    def __init__(self) -> None:
        self.sent: list[Outgoing] = []

    async def send(self, message: Outgoing) -> None:
        self.sent.append(message)


@dataclass
class World:
    tester: AppTester
    server: OAuthServer
    connection: Connection
    pager: Pager

    async def post(self, text: str, user: str = "ann") -> str:
        return await self.tester.post("chat", text, user=user, thread="main")

    def link(self, user: str = "ann") -> str:
        events = self.tester.transcript("main", user=user)
        return str(re.findall(r"https://\S+", "\n".join(each.text for each in events))[-1])

    async def come_back(self, url: str) -> str:
        """Do what the gateway does for a browser, and return the code or the failure that its page shows."""
        query = dict(parse_qsl(urlsplit(url).query))
        response = AuthorizationResponse(code=query.get("code", ""), error=query.get("error", ""))
        request = ReceiveAuthorizationRequest(name=self.connection.name, state=query["state"], response=response)
        cluster = self.tester._cluster
        tenant, row = cluster.find(turn_of_state(request.state))
        received = cluster.driver.apply(cluster.owner.connections.receive, tenant, row.task, request)
        arguments = {"action": "exchange", "link_id": received.link_id}
        task_id = await self.tester.start(f"connections.{self.connection.name}", arguments, user=received.user)
        outcome = await self.tester.result(task_id)
        return str(outcome["failure"] or received.confirmation_code)

    async def connect(self, user: str = "ann", account: str = ANN) -> None:
        turn = await self.post("connect", user)
        code = await self.come_back(self.server.consent(self.link(user), account))
        assert await self.post(code, user) == turn
        assert await self.tester.result(turn) == account

    async def use(self, user: str = "ann") -> str:
        return str(await self.tester.run("use", user=user))


def declare(connection: Connection, server: OAuthServer, pager: Pager) -> App:
    app = App()
    app.connection(connection, url="https://agents.example.com/")

    async def whoami() -> str:
        grant = current_context().connection(connection)
        token = await grant.access_token()
        consent = server.find(token) or server.find(await grant.access_token(rejected=token))
        assert consent
        return consent.account

    @app.task(serial="thread", summarize=False)
    async def chat(ctx: Context, message: str) -> str:
        if message != "connect":
            return f"heard {message}"
        try:
            await ctx.connection(connection).connect()
        except NotConnected as error:
            return str(error)
        return await ctx.step(Step("whoami", inputs=[]), whoami)

    @app.task(serial=True, chat=True)
    async def serial_chat(ctx: Context, messages: list[dict[str, str]]) -> None:
        await ctx.connection(connection).connect()

    @app.task
    async def use(ctx: Context) -> str:
        return await ctx.step(Step("whoami", inputs=[]), whoami)

    @app.task
    async def misuse(ctx: Context, how: str) -> None:
        grant = ctx.connection(connection)
        if how == "token outside":
            await grant.access_token()
        elif how == "connect inside":
            await ctx.step("connect", grant.connect)
        else:
            await grant.connect()

    @app.task
    async def disconnect(ctx: Context) -> None:
        await ctx.connection(connection).disconnect()

    @app.task(cross_user=True)
    async def page(ctx: Context, text: str) -> None:
        await pager.receive(ctx, Incoming(id=ctx.task_id, address="555", text=text))

    app.channel(pager, task=chat)
    return app


@pytest.fixture
async def world(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    is_google = getattr(request, "param", "") == "google"
    server = OAuthServer("https://auth.example.com", is_google=is_google)
    connection = Connection(
        "notes",
        authorize_url=f"{server.url}/authorize",
        token_url=f"{server.url}/token",
        revoke_url=f"{server.url}/revoke",
        client_id=CLIENT_ID,
        client_secret=CLIENT_SECRET,
        scopes=["read"],
        optional_scopes=["write"],
    )
    if is_google:
        connection = Gmail(client_id=CLIENT_ID, client_secret=CLIENT_SECRET)

    async def post(sent: OAuthRequest, timeout_s: float) -> http.Reply:
        headers = dict(sent.headers) | {"Content-Type": "application/x-www-form-urlencoded"}
        path = urlsplit(sent.url).path
        response = server.app.test_client().post(path, data=sent.body, headers=headers, base_url=server.url)
        for _ in range(50):  # Other tasks run while the reply is on its way.
            await asyncio.sleep(0)
        return http.Reply(response.status_code, response.data)

    monkeypatch.setattr(http, "post", post)
    pager = Pager()
    async with AppTester(declare(connection, server, pager)) as tester:
        yield World(tester, server, connection, pager)


google = pytest.mark.parametrize("world", ["google"], indirect=True)


async def test_a_user_connects_once_and_no_token_is_stored_in_the_clear(world: World) -> None:
    await world.connect()
    assert await world.tester.result(await world.post("connect")) == ANN
    await world.tester.advance(3600)
    assert await world.use() == ANN
    events = world.tester.transcript("main", user="ann")
    assert [each.text for each in events if each.type == "user"] == ["connect", "connect"]
    stored = b"".join(item.value for rows in world.tester._cluster.shard.rows.values() for item in rows.values())
    for secret in (*world.server.issued, CLIENT_SECRET):
        assert secret.encode() not in stored
        assert secret.encode().hex().encode() not in stored
    with pytest.raises(NotConnected, match="notes is not connected"):
        await world.use("bob")


async def test_a_channel_sends_the_link_without_buttons_and_takes_the_code(world: World) -> None:
    async def page(text: str) -> Outgoing:
        await world.tester.start("page", {"text": text})
        await world.tester.advance(10)
        return world.pager.sent[-1]

    await page((await world.tester.run("channels.pager.link", user="ann"))["code"])
    invitation = await page("connect")
    assert not invitation.answers
    (link,) = re.findall(r"https://\S+", invitation.text)
    reply = await page(await world.come_back(world.server.consent(link, ANN)))
    assert reply.text == ANN


async def test_a_refusal_at_the_service_ends_the_wait(world: World) -> None:
    turn = await world.post("connect")
    page = await world.come_back(world.server.consent(world.link()))
    assert page == await world.tester.result(turn) == "notes was not connected, because access was not allowed."


@google
async def test_a_forwarded_link_gives_its_sender_nothing(world: World) -> None:
    """Nor does it cost the victim her own connection, as revoking the unconfirmed tokens at Google would."""
    await world.connect()
    turn = await world.post("connect", "eve")
    code = await world.come_back(world.server.consent(world.link("eve"), ANN))
    with pytest.raises(NotConnected):
        await world.use("eve")
    for _ in range(3):
        assert await world.post("0000 0000" if code != "0000-0000" else "1111 1111", "eve") == turn
    assert "wrong 3 times" in await world.tester.result(turn)
    assert await world.tester.result(await world.post(code, "eve")) == f"heard {code}"
    await world.tester.advance(3600)
    with pytest.raises(NotConnected):
        await world.use("eve")
    assert await world.use() == ANN


async def test_a_mistyped_code_can_be_corrected(world: World) -> None:
    turn = await world.post("connect")
    code = await world.come_back(world.server.consent(world.link(), ANN))
    await world.post(code[:-1] + str((int(code[-1]) + 1) % 10))
    await world.post(f" {code.replace('-', '')}\n\n> quoted mail")
    assert await world.tester.result(turn) == ANN


async def test_a_state_works_once_but_its_page_can_be_reloaded(world: World) -> None:
    await world.post("connect")
    link = world.link()
    callback = world.server.consent(link, ANN)
    assert await world.come_back(callback) == await world.come_back(callback)
    for other in (world.server.consent(link, "eve@example.com"), world.server.consent(link), f"{callback}x"):
        with pytest.raises(Refused):
            await world.come_back(other)


async def test_a_link_expires_and_leaves_nothing_behind(world: World) -> None:
    turn = await world.post("connect")
    await world.tester.advance(601)
    with pytest.raises(Refused):
        await world.come_back(world.server.consent(world.link(), ANN))
    assert "the link has expired" in await world.tester.result(turn)
    await world.tester.advance(10)
    assert not [key for key in world.tester._cluster.shard.rows["ann"] if "secret/" in key]


async def test_another_message_withdraws_the_link(world: World) -> None:
    turn = await world.post("connect")
    link = world.link()
    assert await world.tester.result(await world.post("never mind")) == "heard never mind"
    with pytest.raises(TaskError):
        await world.tester.result(turn)
    with pytest.raises(Refused):
        await world.come_back(world.server.consent(link, ANN))


async def test_tasks_that_meet_an_expired_token_together_refresh_it_once(world: World) -> None:
    await world.connect()
    for hour in (1, 2):
        await world.tester.advance(3600)
        tasks = [world.tester.send("use", user="ann") for _ in range(5)]
        assert [await world.tester.result(each) for each in tasks] == [ANN] * 5
        assert world.server.refreshes == hour


@google
async def test_google_keeps_its_first_refresh_token(world: World) -> None:
    await world.connect()
    for _ in range(3):
        await world.tester.advance(3600)
        assert await world.use() == ANN
    assert world.server.refreshes == 3


@google
async def test_an_unticked_permission_is_explained_at_once(world: World) -> None:
    turn = await world.post("connect")
    page = await world.come_back(world.server.consent(world.link(), ANN, unticked=GMAIL_SCOPE))
    assert f"left out ({GMAIL_SCOPE})" in page
    assert await world.tester.result(turn) == page


async def test_only_a_scope_that_is_required_asks_again(world: World) -> None:
    turn = await world.post("connect")
    await world.post(await world.come_back(world.server.consent(world.link(), ANN, unticked="write")))
    assert await world.tester.result(turn) == ANN
    world.connection.scopes = ["read", "write"]  # A deployment.
    await world.connect()
    assert len(world.server.consents) == 2


async def test_a_grant_that_was_revoked_at_the_service_is_asked_for_again(world: World) -> None:
    await world.connect()
    world.server.revoke_account(ANN)
    for _ in range(2):
        with pytest.raises(NotConnected, match="expired or was revoked"):
            await world.use()
    assert world.server.refreshes == 1
    await world.connect()


async def test_an_outage_loses_no_grant_and_the_old_token_serves_while_it_lasts(world: World) -> None:
    await world.connect()
    world.server.is_down = True
    await world.tester.advance(3400)
    assert await world.use() == ANN
    await world.tester.advance(200)
    with pytest.raises(Outage, match="502"):
        await world.use()
    world.server.is_down = False
    assert await world.use() == ANN


async def test_a_wrong_client_secret_loses_no_grant(world: World) -> None:
    await world.connect()
    await world.tester.advance(3600)
    world.server.clients[CLIENT_ID].secret = "rotated"
    with pytest.raises(PermanentError, match="check its client_id"):
        await world.use()
    world.connection.client.secret = "rotated"
    assert await world.use() == ANN


async def test_disconnecting_revokes_the_latest_refresh_token(world: World) -> None:
    await world.connect()
    await world.tester.advance(3600)
    await world.use()
    await world.tester.run("disconnect", user="ann")
    assert not world.server.has_grant(ANN)
    with pytest.raises(NotConnected):
        await world.use()


async def test_a_refresh_does_not_undo_an_operators_disconnection(world: World) -> None:
    await world.connect()
    await world.tester.advance(3600)
    cluster = world.tester._cluster
    tenant = cluster.owner.tenant("ann")
    world.server.after_refresh = lambda: cluster.driver.apply(cluster.owner.connections.delete, tenant, "notes")
    with pytest.raises(NotConnected):
        await world.use()
    assert not world.server.has_grant(ANN)


@pytest.mark.parametrize(
    ("how", "error", "message"),
    [
        ("token outside", InvalidRequest, "outside a step"),
        ("connect inside", InvalidRequest, "before the step"),
        ("no thread", NotConnected, "Connect it in another chat"),
    ],
)
async def test_misuse_is_explained(world: World, how: str, error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        await world.tester.run("misuse", {"how": how}, user="ann")


@google
async def test_a_serial_chat_outside_a_thread_does_not_wait_for_a_code(world: World) -> None:
    """If the user ignored the link, their next messages would wait for 15 minutes."""
    with pytest.raises(NotConnected, match="Connect it in another chat"):
        await world.tester.run("serial_chat", {"messages": [{"role": "user", "content": "connect"}]}, user="ann")


@google
async def test_a_test_can_give_a_user_a_grant(world: World) -> None:
    await world.connect("bob")
    await world.tester.connect(world.connection, user="ann", access_token=world.server.issued[0], account=ANN)
    assert await world.tester.result(await world.post("connect")) == ANN


def test_a_declaration_needs_tls_and_a_plain_name() -> None:
    with pytest.raises(ValueError, match="https://"):
        McpServer("notes", "http://notes.example.com/mcp")
    with pytest.raises(ValueError, match="invalid connection name"):
        McpServer("My notes", "https://notes.example.com/mcp")
    with pytest.raises(ValueError, match="https://"):
        App().connection(Gmail(client_id="id", client_secret="secret"), url="agents.example.com")


@pytest.mark.parametrize("text", ["1234-5678 please", "call 1234-5678", "123456789", "1234", "yes 12345678"])
def test_an_ordinary_message_is_no_code(text: str) -> None:
    assert not find_code(text)


@pytest.mark.parametrize("text", ["12345678", "The code is 1234-5678.", "code: 1234 5678"])
def test_a_code_may_be_introduced(text: str) -> None:
    assert find_code(text) == "1234-5678"
