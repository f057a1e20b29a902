"""Connections on a real cluster, with Authlib's OAuth server, Dovecot, and an MCP server of the package `mcp`."""

from __future__ import annotations

import gzip
import json
import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import requests

from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.client import ErasureIncomplete, TaskFailed
from coordinator.local.ports import free_ports
from tests.support.dashboard import Visitor
from tests.support.files import read_files
from tests.support.forking import run_clusterctl
from tests.support.servers.mail import MailServers, running_mail_servers
from tests.support.servers.oauth import (
    CLIENT_ID,
    CLIENT_SECRET,
    OAuthServer,
    running_mcp_server,
    running_oauth_server,
)
from tests.support.threads import Chats, User, chat_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full
THREAD = "main"


@dataclass
class World:
    chats: Chats
    google: OAuthServer
    rotating: OAuthServer
    """The MCP server's."""
    mail: MailServers

    def post(self, user: User, text: str) -> str:
        return self.chats.client.threads.post("chat", text, user=user.name, thread=THREAD).id

    def reply(self, turn: str) -> str:
        return str(self.chats.client.tasks.handle(turn).result(WAIT_S))

    def ask(self, user: User, text: str) -> str:
        return self.reply(self.post(user, text))

    def link(self, turn: str) -> str:
        (question,) = wait_until(lambda: self.chats.client.tasks.handle(turn).get().questions, "the turn asks")
        return find_url(question.prompt)

    def open(self, callback: str) -> requests.Response:
        """Follow the service's redirect, to the gateway that the public URL stands for."""
        url = urlsplit(callback)
        return requests.get(f"{self.chats.url('w2')}{url.path}?{url.query}", timeout=WAIT_S)

    def allow(self, link: str, account: str) -> str:
        """Do a user's part in the browser, and return the page's code."""
        server = self.google if link.startswith(self.google.url) else self.rotating
        page = self.open(server.consent(link, account)).text
        return str(re.findall(r">(\d{4}-\d{4})<", page)[0])

    def connect(self, user: User, tools: str) -> str:
        turn = self.post(user, tools)
        assert self.post(user, self.allow(self.link(turn), address(user))) == turn
        return self.reply(turn)

    def clusterctl(self, *arguments: str | Path) -> str:
        done = run_clusterctl("--config", self.chats.cluster.config_path, *arguments, merges_output=True)
        assert done.returncode == 0, done.stdout
        return str(done.stdout)


def address(user: User) -> str:
    return f"{user.name}@example.com"


def find_url(text: str) -> str:
    return str(re.findall(r"http://\S+", text)[0])


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    google_port, rotating_port, mcp_port = free_ports(3)
    with (
        running_oauth_server(google_port, is_google=True) as google,
        running_oauth_server(rotating_port) as rotating,
        running_mcp_server(mcp_port, rotating) as mcp_url,
        running_mail_servers(google) as mail,
        pytest.MonkeyPatch.context() as patch,
    ):
        servers = mail.mailbox("any", starttls=True)
        settings = {
            "google": google.url,
            "client": {"client_id": CLIENT_ID, "client_secret": CLIENT_SECRET},
            "mcp": mcp_url,
            "mail": {"imap": servers.imap, "smtp": servers.smtp, "ca_file": servers.ca_file},
        }
        patch.setenv("CONNECTIONS", json.dumps(settings))
        with chat_cluster(tmp_path_factory.mktemp("connections"), "tests.support.apps.connections:app") as chats:
            yield World(chats, google, rotating, mail)


def test_gmail_from_the_first_link_to_its_revocation(world: World, tmp_path: Path) -> None:
    """The turn goes on after the code, mail uses XOAUTH2 through an expiry, and no token is stored or shown."""
    ann = world.chats.user()
    world.mail.deliver(address(ann), b"Subject: Your flight\r\n\r\nIt is cancelled.")
    before, *connected, after = world.connect(ann, "read_mail connect_gmail+connect_gmail read_mail").split(" | ")
    assert "not connected" in before
    assert connected == [f"Gmail is connected as {address(ann)}."] * 2
    assert after == "Your flight"
    assert len([each for each in ann.events(THREAD) if each.type == "approval"]) == 1

    for tool, result in [("send_mail", "sent"), ("read_mail", "Your flight")]:
        world.google.expire_access_tokens()
        assert world.ask(ann, tool) == result
    assert world.mail.sent[-1]["From"] == address(ann)
    assert world.chats.client.secrets.rotate_key().reencrypted
    assert world.ask(ann, "read_mail") == "Your flight"
    assert not world.chats.client.secrets.list(user=ann.name)

    listed = world.clusterctl("connections", "list", ann.name)
    assert {"gmail", "connected", address(ann)} <= set(listed.split())
    with running_dashboard(world.chats.cluster) as dashboard:
        secret = world.chats.client.tokens.create("operator", role="operator")
        visitor = Visitor(f"http://{dashboard}").sign_in(secret)
        wait_until(lambda: address(ann) in visitor.get(f"/users?id={ann.name}").text, "the dashboard lists it")
    world.chats.client.users.export(ann.name, tmp_path / "export")
    everything = gzip.decompress((tmp_path / "export").read_bytes())
    everything += b"".join(read_files(world.chats.cluster.directory).values())
    for task in world.chats.client.tasks.list(user=ann.name).tasks:  # Journals are compressed on disk.
        handle = world.chats.client.tasks.handle(task.id)
        everything += repr([handle.get(), *handle.steps(), *handle.logs()]).encode()
    assert b"Your flight" in everything
    assert not [each for each in world.google.issued if each.encode() in everything]

    world.google.revoke_account(address(ann))
    assert "expired or was revoked" in world.ask(ann, "read_mail")
    assert "expired" in world.clusterctl("connections", "list", ann.name)
    world.connect(ann, "connect_gmail")
    world.clusterctl("connections", "disconnect", ann.name, "gmail")
    assert not world.google.has_grant(address(ann))
    assert "not connected" in world.ask(ann, "read_mail")


def test_a_refusal_reaches_the_page_and_the_model(world: World) -> None:
    turn = world.post(world.chats.user(), "connect_gmail")
    assert "access was not allowed" in world.open(world.google.consent(world.link(turn))).text
    assert "access was not allowed" in world.reply(turn)


def test_a_forwarded_link_gives_its_sender_nothing(world: World) -> None:
    eve = world.chats.user()
    turn = world.post(eve, "connect_gmail read_mail")
    link = world.link(turn)
    code = world.allow(link, "victim@example.com")
    assert world.open(world.google.consent(link, address(eve))).status_code == 400
    assert world.open("/connections/gmail/callback?state=x&code=y").status_code == 400
    tasks = eve.request("GET", "/v1/tasks").json()["tasks"]
    assert not [each for each in tasks if code in eve.request("GET", f"/v1/tasks/{each['id']}").text]
    assert "not connected" in world.ask(eve, "read_mail")
    assert not world.chats.client.connections.list(user=eve.name)


@pytest.mark.parametrize("headers", [{}, {"X-Thread-Id": THREAD}], ids=["no thread", "thread"])
@pytest.mark.parametrize("stream", [False, True])
def test_a_chat_client_gets_the_link_as_a_reply(world: World, stream: bool, headers: dict[str, str]) -> None:
    """A wrong code can be corrected."""
    ann = world.chats.user()

    def say(text: str) -> str:
        body = {"model": "chat", "stream": stream, "messages": [{"role": "user", "content": text}]}
        response = ann.request("POST", "/v1/chat/completions", json=body, headers=headers)
        if not stream:
            return str(response.json()["choices"][0]["message"]["content"])
        chunks = map(json.loads, re.findall(r"data: (\{.*)", response.text))
        return "".join(each["choices"][0]["delta"].get("content", "") for each in chunks)

    code = world.allow(find_url(say("connect_gmail")), address(ann))
    assert say("0000-0000").startswith("That is not the code.")
    assert say(code) == f"Gmail is connected as {address(ann)}."


def test_a_web_page_posts_the_code_like_any_message(world: World) -> None:
    ann = world.chats.user()
    messages: list[dict[str, object]] = []

    def say(text: str) -> str:
        messages.append({"id": f"m{len(messages)}", "role": "user", "parts": [{"type": "text", "text": text}]})
        body = {"id": THREAD, "trigger": "submit-message", "messages": messages}
        return ann.request("POST", "/v1/ai-sdk/chat", json=body).text

    link = find_url(say("connect_gmail").replace("\\n", " "))
    assert "Gmail is connected" in say(world.allow(link, address(ann)))
    assert "nothing" in say("tools")


def test_an_mcp_server_gives_each_user_their_own_tools(world: World) -> None:
    ann = world.chats.user()
    assert world.connect(ann, "connect_notes notes_whoami") == f"notes is connected. | Hello, {address(ann)}"
    assert world.ask(world.chats.user(), "tools") == "nothing"
    world.rotating.expire_access_tokens()
    assert world.ask(ann, "notes_whoami") == f"Hello, {address(ann)}"

    refreshes = world.rotating.refreshes
    arguments = {"rejected": latest_access_token(world)[::-1]}
    renewals = [world.chats.client.tasks.submit("renew", arguments, user=ann.name) for _ in range(6)]
    assert all(each.result(WAIT_S) for each in renewals)
    assert world.rotating.refreshes == refreshes + 1

    assert world.ask(ann, "disconnect_notes tools") == "notes is disconnected. | "
    assert not world.rotating.has_grant(address(ann))


def test_the_tools_of_an_mcp_server_get_names_that_providers_accept(world: World) -> None:
    ann = world.chats.user()
    world.connect(ann, "connect_notes")
    dotted, _, long = world.ask(ann, "tools").split()
    assert dotted == "notes_pages_count"
    assert len(long) == 64
    assert world.ask(ann, f"{dotted} {long}") == "three pages | long"


def test_the_model_learns_that_an_mcp_server_is_down(world: World) -> None:
    """The server goes down between the listing of its tools and a call, and comes back at the same point."""
    ann = world.chats.user()
    world.connect(ann, "connect_notes")
    try:
        assert "notes did not answer" in world.ask(ann, "toggle:notes_whoami")
        assert world.ask(ann, "tools") == "notes_unavailable"
        assert "notes cannot be reached" in world.ask(ann, "toggle:notes_unavailable")
    finally:
        world.rotating.is_down = False
    assert world.ask(ann, "notes_whoami") == f"Hello, {address(ann)}"


def latest_access_token(world: World) -> str:
    return [each for each in world.rotating.issued if each.startswith("at-")][-1]


def test_erasure_revokes_also_for_a_suspended_user_and_names_what_it_could_not(world: World) -> None:
    ann = world.chats.user()
    world.connect(ann, "connect_gmail")
    world.connect(ann, "connect_notes")
    world.chats.client.users.suspend(ann.name)
    world.rotating.is_down = True
    try:
        with pytest.raises(ErasureIncomplete, match=r"is erased, but .*notes \(.*502"):
            world.chats.client.users.erase(ann.name)
    finally:
        world.rotating.is_down = False
    assert not world.google.has_grant(address(ann))
    assert not world.chats.client.connections.list(user=ann.name)


@pytest.mark.campaign
def test_a_kill_during_a_refresh_asks_the_user_again_and_a_link_outlasts_it(world: World) -> None:
    """The server has rotated the token, and its reply is lost. Nothing hangs, and an open link still works."""
    ann = world.chats.user()
    client = world.chats.client
    world.connect(ann, "connect_notes")
    waiting = world.post(ann, "connect_gmail")
    code = world.allow(world.link(waiting), address(ann))
    has_rotated = threading.Event()
    may_answer = threading.Event()

    def hold() -> None:
        has_rotated.set()
        may_answer.wait(WAIT_S)

    world.rotating.after_refresh = hold
    renewal = client.tasks.submit("renew", {"rejected": latest_access_token(world)[::-1]}, user=ann.name)
    assert has_rotated.wait(WAIT_S)
    running = client.tasks.list(user=ann.name, states=["running"]).tasks
    (refresh,) = [each for each in running if each.name == "connections.notes"]
    with world.chats.killed(ann.runner_of(refresh.id)):
        may_answer.set()
        with pytest.raises(TaskFailed, match="expired or was revoked"):
            renewal.result(2 * WAIT_S)
    assert world.post(ann, code) == waiting
    assert "Gmail is connected" in world.reply(waiting)
    assert world.connect(ann, "connect_notes notes_whoami").endswith(f"Hello, {address(ann)}")
