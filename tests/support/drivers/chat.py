"""Chat with tests/support/apps/messaging.py in `AppTester`, through the local Telegram and Twilio APIs."""

import json
import runpy
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import pytest

from tests.support.servers.messaging import BOT_SECRET, BotApi, Sent, TwilioApi
from tests.support.webhooks import twilio_request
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

    async def update(self, update: dict[str, Any], *, then_s: float = 3) -> Reply:
        headers = {"X-Telegram-Bot-Api-Secret-Token": BOT_SECRET}
        reply = await self.tester.webhook("/channels/telegram", json.dumps(update).encode(), headers)
        await self.tester.advance(then_s)
        return reply

    async def ask(self, sender: int, text: str = "", **fields: Any) -> list[Sent]:
        await self.update(self.bot.message(sender, text, **fields))
        return self.received(sender)

    async def sms(self, text: str, **fields: str) -> str:
        await self.tester.webhook(
            *twilio_request("/channels/sms", Body=text, From=PHONE, MessageSid=uuid4().hex, **fields)
        )
        await self.tester.advance(3)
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


@asynccontextmanager
async def linked_world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    """Link Ann to CHAT."""
    with BotApi() as bot, TwilioApi() as twilio:
        monkeypatch.setenv("BOT_API", bot.url)
        monkeypatch.setenv("TWILIO_API", twilio.url)
        async with AppTester(runpy.run_module("tests.support.apps.messaging")["app"]) as tester:
            await (world := World(tester, bot, twilio)).link("ann", CHAT)
            yield world
