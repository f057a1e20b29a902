"""The example assistant on a real cluster, with an OAuth server, Dovecot, an MCP server, Chromium and a caller."""

import asyncio
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import pytest
import requests

from coordinator.api.records import ThreadEvent
from coordinator.client import ClusterClient, TaskHandle
from coordinator.common.config.sdk import BrowserSettings
from coordinator.local.ports import free_ports
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.providers import openai_environment
from tests.support.servers.mail import MailServers, running_mail_servers
from tests.support.servers.oauth import CLIENT_ID, CLIENT_SECRET, OAuthServer, running_mcp_server, running_oauth_server
from tests.support.servers.web_shop import web_shop
from tests.support.waiting import WAIT_S, eventually, wait_until
from tools.dev import telephone
from tools.dev.telephone import Caller, Exchange, Network
from worker_agent.channels.phone.tasks import PIN_IS_SET
from worker_agent.examples.assistant.reminders import name_of
from worker_agent.testing import ModelReply, ModelRequest, StandInModel, ToolCall
from worker_agent.testing.stand_in.script import ScriptEntry

pytestmark = pytest.mark.campaign

NUMBER = "+15551000001"
PIN = "481516"
NO_QUIET_HOURS = {"timezone": "UTC", "quiet_from": 0, "quiet_until": 0}


@dataclass
class World:
    client: ClusterClient
    gateway: str
    model: StandInModel
    google: OAuthServer
    mcp_issuer: OAuthServer
    mail: MailServers
    exchange: Exchange

    def post(self, user: str, text: str, *replies: ScriptEntry) -> TaskHandle[Any]:
        self.model.script += replies
        return self.client.threads.post("chat", text, user=user, thread="main")

    def question(self, user: str) -> ThreadEvent:
        (approval,) = wait_until(lambda: self.client.threads.read("main", user=user).approvals, "it asks")
        return approval

    def follow_link(self, user: str, server: OAuthServer) -> None:
        """Allow access in the browser, and send the page's code to the chat."""
        (link,) = re.findall(r"http://\S+", self.question(user).text)
        callback = urlsplit(server.consent(link, f"{user}@example.com"))
        page = requests.get(f"http://{self.gateway}{callback.path}?{callback.query}", timeout=WAIT_S)
        self.post(user, re.findall(r">(\d{4}-\d{4})<", page.text)[0])

    def said(self, user: str) -> list[str]:
        events = self.client.threads.read("main", user=user).events
        return [each.text for each in events if each.type in ("assistant", "notice")]


def last_result(request: ModelRequest) -> str:
    return [part.text for part in request.parts if part.kind == "tool_result"][-1]


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory, chromium_binary: Path) -> Iterator[World]:
    google_port, issuer_port, mcp_port = free_ports(3)
    browser = BrowserSettings(executable=str(chromium_binary), sandbox=False, allowed_hosts=("127.0.0.1",))
    with (
        running_oauth_server(google_port, is_google=True) as google,
        running_oauth_server(issuer_port) as issuer,
        running_mcp_server(mcp_port, issuer) as mcp_url,
        running_mail_servers(google) as mail,
        StandInModel() as model,
        Exchange() as exchange,
        pytest.MonkeyPatch.context() as patch,
    ):
        mailbox = mail.mailbox("any")
        mail_servers = {"imap": mailbox.imap, "smtp": mailbox.smtp, "ca_file": mailbox.ca_file}
        variables = openai_environment(model) | {
            "PUBLIC_URL": telephone.PUBLIC_URL,
            "GOOGLE_CLIENT_ID": CLIENT_ID,
            "GOOGLE_CLIENT_SECRET": CLIENT_SECRET,
            "GOOGLE_SERVERS": json.dumps({"oauth": google.url, "mail": mail_servers}),
            "MCP_SERVERS": f"notes={mcp_url}",
            "MCP_ALLOWED_HOSTS": "127.0.0.1",
            "TWILIO_NUMBER": telephone.NUMBER,
            "TWILIO_ACCOUNT_SID": telephone.ACCOUNT_SID,
            "TWILIO_AUTH_TOKEN": telephone.AUTH_TOKEN,
            "TWILIO_API_URL": exchange.url,
        }
        for name, value in variables.items():
            patch.setenv(name, value)
        directory = tmp_path_factory.mktemp("cluster")
        app = "tests.support.apps.assistant:app"
        with app_cluster(directory, app, workers=1, change=lambda config: replace(config, browser=browser)) as cluster:
            yield World(cluster.client(), gateway_address(cluster, "w1"), model, google, issuer, mail, exchange)
        assert not model.refusals


def test_gmail_is_connected_in_the_chat_and_checked_until_access_is_revoked(world: World) -> None:
    world.post("ann", "Never mind the night.", ToolCall("set_clock", NO_QUIET_HOURS), "Set.").result(WAIT_S)
    world.mail.deliver("ann@example.com", b"Subject: Your ticket\r\n\r\nSeat 7A")
    calls = [ToolCall(name) for name in ("read_mail", "connect_gmail", "read_mail")]
    turn = world.post("ann", "Connect my Gmail.", *calls, last_result)
    world.follow_link("ann", world.google)
    assert "Seat 7A" in turn.result(WAIT_S)
    wait_until(lambda: world.client.state.get("ann", "mail/cursor"), "the inbox is checked")

    world.google.expire_access_tokens()
    world.mail.deliver("ann@example.com", b"From: air@example.com\r\nPrecedence: bulk\r\nSubject: Cancelled\r\n\r\nx")
    world.client.tasks.submit("check_mail", user="ann").result(WAIT_S)
    assert world.said("ann")[-1] == "New mail from air@example.com: 'Cancelled'"

    draft = ToolCall("send_mail", {"to": "bob@example.com", "subject": "Late", "text": "Sorry."})
    turn = world.post("ann", "Tell Bob.", draft, last_result)
    world.client.threads.answer("main", world.question("ann").id, user="ann")
    assert turn.result(WAIT_S) == "Sent."
    assert world.mail.sent[-1]["From"] == "ann@example.com"

    world.google.revoke_account("ann@example.com")
    world.client.tasks.submit("check_mail", user="ann").result(WAIT_S)
    assert "check_mail" not in [each.name for each in world.client.schedules.list(user="ann")]
    assert "no longer have access" in world.said("ann")[-1]


def test_an_mcp_server_gives_its_tools_to_the_user_who_has_connected_it(world: World) -> None:
    calls = ToolCall("connect_notes"), ToolCall("notes_whoami", {"greeting": "Hello"})
    turn = world.post("bob", "Connect my notes.", *calls, last_result)
    world.follow_link("bob", world.mcp_issuer)
    wait_until(lambda: world.question("bob").tool_calls, "it asks before the call")
    world.client.threads.answer("main", world.question("bob").id, user="bob")
    assert "bob@example.com" in turn.result(WAIT_S)
    world.post("eve", "hi").result(WAIT_S)
    assert "notes_whoami" not in world.model.requests[-1].tools

    # A job could not ask, so it does not get a tool that may change something.
    job = ToolCall("schedule_job", {"instructions": "Look.", "cron": "0 0 29 2 *"})
    turn = world.post("bob", "Look later.", ToolCall("set_clock", {"timezone": "UTC"}), job, last_result)
    world.client.threads.answer("main", world.question("bob").id, user="bob")
    name = name_of(turn.result(WAIT_S))
    world.model.script += [ToolCall("notify", {"text": "Seen."}), "Nothing else."]
    world.client.tasks.submit("run_job", {"name": name}, user="bob").result(WAIT_S)
    assert world.said("bob")[-1] == "Seen."
    assert "notes_whoami" not in world.model.requests[-1].tools


async def test_it_opens_a_named_site_and_asks_before_it_clicks(world: World) -> None:
    def click(request: ModelRequest) -> ToolCall:
        (reference,) = re.findall(r'\[([^]]+)\] button "Sign in"', last_result(request))
        return ToolCall("browser_click", {"reference": reference})

    async with web_shop() as shop:
        url = shop.url("/login")
        turn = world.post("cat", f"Sign in at {url}", ToolCall("browser_open", {"url": url}), click, last_result)
        question = await asyncio.to_thread(world.question, "cat")
        assert not shop.posts
        world.client.threads.answer("main", question.id, user="cat")
        assert "Has cookie" in await asyncio.to_thread(turn.result, WAIT_S)


async def test_a_caller_asks_to_be_called_and_gets_a_second_call_after_missing_one(world: World) -> None:
    async with aiohttp.ClientSession() as http:
        network = Network(http, world.gateway)
        caller = Caller(world.exchange, NUMBER, network.post, network, timeout_s=WAIT_S)
        await caller.link(world.client.tasks.submit("channels.phone.link", user="dan").result()["code"], PIN)
        assert await caller.hear() == PIN_IS_SET
        remind = ToolCall("remind", {"text": "Tea", "in_minutes": 0.05, "by_call": True})
        world.model.script += [ModelReply("I will set that.", tool_calls=[remind]), "Done."]
        await caller.say("Call me about tea")
        heard = ""
        while not heard.endswith("Done."):
            heard += await caller.hear()
        assert "I will set that." in heard
        await caller.hang_up()

        await caller.let_ring()
        await eventually("it is sent in writing", lambda: world.client.state.get("dan", "call_again"))
        world.client.state.put("dan", "call_again", json.dumps({"Reminder: Tea": 0}).encode())  # Five minutes pass.
        world.client.tasks.submit("call_again", user="dan")
        await caller.pick_up()
        assert await caller.enter(PIN) == "Reminder: Tea"
        await caller.hang_up()
        assert world.said("dan") == ["Reminder: Tea"]
