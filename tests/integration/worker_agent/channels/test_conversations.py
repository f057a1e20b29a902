"""Telegram and SMS in `AppTester`. Their real client libraries talk to local APIs."""

import json
import runpy
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from tests.support.samples import block
from tests.support.servers.llm import Provider
from tests.support.servers.messaging import BOT_SECRET, BOT_TOKEN, BotApi, Sent, TwilioApi
from tests.support.webhooks import SECRET, standard_request, twilio_request
from worker_agent.channels.inbound import ANSWER_NEEDS_BUTTON, NO_OPEN_QUESTION
from worker_agent.testing import AppTester
from worker_agent.webhooks import Reply

CHAT, OTHER, PHONE = 7, 8, "+15551000"


@dataclass
class World:
    """Each method returns once everything that it causes has been sent."""

    tester: AppTester
    bot: BotApi
    twilio: TwilioApi

    def received(self, address: int | str) -> list[Sent]:
        inbox = (self.twilio if address == PHONE else self.bot).inbox(address)
        return [inbox.get_nowait() for _ in range(inbox.qsize())]

    def texts(self, address: int | str) -> list[str]:
        return [each.text for each in self.received(address)]

    async def run(self, task: str, user: str = "ann", **arguments: Any) -> Any:
        result = await self.tester.run(task, arguments, user=user)
        await self.tester.advance(1)
        return result

    async def update(self, update: dict[str, Any]) -> Reply:
        headers = {"X-Telegram-Bot-Api-Secret-Token": BOT_SECRET}
        reply = await self.tester.webhook("/channels/telegram", json.dumps(update).encode(), headers)
        await self.tester.advance(1)
        return reply

    async def ask(self, sender: int, text: str = "", **fields: Any) -> list[Sent]:
        await self.update(self.bot.message(sender, text, **fields))
        return self.received(sender)

    async def sms(self, text: str, **fields: str) -> str:
        await self.tester.webhook(
            *twilio_request("/channels/sms", Body=text, From=PHONE, MessageSid=uuid4().hex, **fields)
        )
        await self.tester.advance(1)
        (reply,) = self.texts(PHONE)
        return reply

    async def link(self, user: str, chat: int) -> None:
        code = (await self.run("channels.telegram.link", user))["code"]
        assert await self.ask(chat, f"/start {code}") == [said(f"This address is now linked to {user}.")]

    async def link_phone(self) -> None:
        code = (await self.run("channels.sms.link"))["code"]
        assert await self.sms(code.capitalize()) == "This address is now linked to ann."

    def events(self, user: str, kind: str, thread: str = "telegram") -> list[str]:
        return [each.text for each in self.tester.transcript(thread, user=user) if each.type == kind]


def said(text: str) -> Sent:
    return Sent("sendMessage", text)


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    """Link Ann to CHAT."""
    with BotApi() as bot, TwilioApi() as twilio:
        monkeypatch.setenv("BOT_API", bot.url)
        monkeypatch.setenv("TWILIO_API", twilio.url)
        async with AppTester(runpy.run_module("tests.support.apps.messaging")["app"]) as tester:
            await (world := World(tester, bot, twilio)).link("ann", CHAT)
            yield world


async def test_files_travel_both_ways(world: World) -> None:
    """A handler gets voice notes, photos and documents, and its own files are sent where the channel can."""
    bot = world.bot
    assert await world.ask(CHAT, voice=bot.file(b"abc", duration=1)) == [Sent("sendVoice", file=b"cba")]
    photo = [bot.file(b"small"), bot.file(b"large")]
    assert await world.ask(CHAT, caption="look", photo=photo) == [said("look"), Sent("sendPhoto", file=b"egral")]
    assert await world.ask(CHAT, document=bot.file(b"12", mime_type="text/csv")) == [Sent("sendDocument", file=b"21")]
    too_big = await world.ask(CHAT, document={"file_id": "huge", "file_name": "a.zip"})
    assert too_big == [said("echo: [The attached file a.zip could not be received]")]
    assert sum(name.startswith("threads/telegram/") for name in world.tester.blobs["ann"]) == 6
    await world.link_phone()
    assert await world.sms("", MediaUrl0=world.twilio.file(b"abc"), MediaContentType0="image/png") == "[File image/png]"
    assert "could not be received" in await world.sms(
        "", MediaUrl0=f"{bot.url}/elsewhere", MediaContentType0="image/png"
    )


async def test_a_task_speaks_first_and_long_texts_are_split(world: World) -> None:
    """An unasked message reaches every linked channel, in parts that the provider takes."""
    await world.link_phone()
    words = [f"{number}😀😀😀" for number in range(700)]
    assert await world.run("notify", texts=[" ".join(words), "end"]) == 2
    for address in (CHAT, PHONE):
        *parts, last = world.texts(address)
        assert len(parts) > 1
        assert (" ".join(parts).split(), last) == (words, "end")


async def test_a_failed_turn_says_so_without_the_exception(world: World) -> None:
    """The user learns of a failure, and reads only what was meant for them."""
    (reply,) = await world.ask(CHAT, "crash")
    assert reply.text.startswith("Sorry, the task has failed; its id is ")
    assert "hunter2" not in reply.text
    assert await world.ask(CHAT, "refund") == [said("No refunds.")]


async def test_an_answer_applies_only_to_its_own_approval(world: World) -> None:
    """A button answers as the user. An old button, a bare yes and another person's press answer nothing."""
    await world.link("bob", OTHER)
    (tea,) = await world.ask(CHAT, "ask tea car")
    assert tea.text == "Buy tea?"
    reply = await world.update(world.bot.press(CHAT, tea.buttons[0]))
    assert (reply.status, json.loads(reply.body)["method"]) == (200, "answerCallbackQuery")
    (car,) = world.received(CHAT)
    assert car.text == "Buy car?"
    await world.update(world.bot.press(OTHER, car.buttons[0], chat={"id": -5, "type": "group"}))
    for sender, data in ((CHAT, tea.buttons[0]), (OTHER, car.buttons[0])):
        await world.update(world.bot.press(sender, data))
        assert world.texts(sender) == [NO_OPEN_QUESTION]
    assert await world.ask(CHAT, "yes") == [said(ANSWER_NEEDS_BUTTON)]
    await world.update(world.bot.press(CHAT, car.buttons[1]))
    assert world.texts(CHAT) == ["True from user False from user"]


async def test_a_message_withdraws_a_question(world: World) -> None:
    """The old button then does nothing, and "yes" is an ordinary message again."""
    (tea,) = await world.ask(CHAT, "ask tea")
    assert await world.ask(CHAT, "coffee, please") == [said("echo: coffee, please")]
    await world.update(world.bot.press(CHAT, tea.buttons[0]))
    assert world.texts(CHAT) == [NO_OPEN_QUESTION]
    assert await world.ask(CHAT, "yes") == [said("echo: yes")]


async def test_new_starts_the_conversation_anew(world: World) -> None:
    """The command is no turn, and nothing is deleted."""
    await world.ask(CHAT, "one")
    assert await world.ask(CHAT, "/new") == [said("This is a new conversation.")]
    await world.ask(CHAT, "two")
    visible = world.tester.transcript("telegram", user="ann", view="visible")
    assert [each.text for each in visible if each.type == "user"] == ["two"]
    assert world.events("ann", "user") == ["one", "two"]


async def test_an_approval_by_text_and_a_wait_for_staff(world: World) -> None:
    """A text answers with the question's code. A wait that the user may not answer is not offered."""
    await world.link_phone()
    question, _, code = (await world.sms("ask tea")).rpartition(" ")
    assert question == f"Buy tea?\n\nReply YES {code} or NO"
    assert await world.sms(f"Yes {code}") == "True from user"
    turn = await world.sms("staff")
    assert await world.sms(f"yes {code}") == NO_OPEN_QUESTION
    assert (world.tester.waits_for(turn), world.events("ann", "approval", "sms")) == (["ok"], ["Buy tea?"])


async def test_an_address_belongs_to_one_user(world: World) -> None:
    """A new link replaces the user's old address. An address gets a new user only once it is unlinked."""
    await world.link("ann", OTHER)
    assert await world.ask(CHAT, "from the old phone") == []
    await world.run("channels.telegram.unlink")
    await world.link("bob", OTHER)
    assert await world.ask(OTHER, "hi") == [said("echo: hi")]
    assert (world.events("ann", "user"), world.events("bob", "user")) == ([], ["hi"])
    assert await world.run("notify", texts=["private"]) == 0


async def test_the_guide(monkeypatch: pytest.MonkeyPatch) -> None:
    """The guide's own channel links an address, answers it and speaks first."""
    sent = []

    async def take(request: web.Request) -> web.Response:
        sent.append((await request.json())["text"])
        return web.Response()

    (server := web.Application()).router.add_post("/", take)
    async with TestServer(server) as running:
        settings = {"BOT_TOKEN": BOT_TOKEN, "BOT_SECRET": BOT_SECRET, "PUBLIC_URL": "", "TEAM_SECRET": SECRET}
        for name, value in (settings | {"TEAM_URL": str(running.make_url("/"))}).items():
            monkeypatch.setenv(name, value)
        code, module = block("agents/channels.md", "Add a channel"), dict[str, Any]()
        assert code.startswith(block("agents/channels.md", "Talk on Telegram, SMS and email"))
        exec(code, module)
        async with AppTester(module["app"]) as tester:
            for text in ((await tester.run("channels.team.link", user="ann"))["code"], "hi"):
                await tester.webhook(*standard_request("/channels/team", {"sender": "a1", "text": text}))
                await tester.advance(1)
            await tester.run("remind", {"text": "Tea!"}, user="ann")
            await tester.advance(1)
    assert sent == ["This address is now linked to ann.", "You said: hi", "Tea!"]


async def test_the_readme(monkeypatch: pytest.MonkeyPatch) -> None:
    """The README's assistant streams a model's reply into a thread, and schedules its greeting."""
    for name, value in {"BOT_TOKEN": BOT_TOKEN, "BOT_SECRET": BOT_SECRET, "PUBLIC_URL": ""}.items():
        monkeypatch.setenv(name, value)
    exec(block("README.md", "Fleet Coordinator"), module := dict[str, Any]())
    async with Provider().serving() as provider:
        async with AppTester(module["app"], ClusterConfig(llm=LlmSettings(base_url=provider.url))) as tester:
            assert await tester.result(await tester.post("ask", "hi", user="ann", thread="web")) == "HI"
            assert "".join(tester.output) == "HI"
            await tester.advance(86_400)
            assert tester.schedules("ann")["morning"].last_run
