"""No update stops a channel for others, and a stranger's flood leaves no backlog for users to wait behind."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, nullcontext
from typing import Any
from unittest.mock import Mock

import pytest

from worker_agent import App, Context
from worker_agent.channels import Email, Incoming, Telegram
from worker_agent.channels.inbound import NOT_LINKED, WELCOME
from worker_agent.channels.inbound.greetings import GREETINGS_MAX, SENDER_GREETINGS_MAX, WINDOW_S, Greetings
from worker_agent.channels.inbound.router import CODES_MAX
from worker_agent.channels.mail import POLL_MAILS_MAX
from worker_agent.channels.telegram import api, polling
from worker_agent.channels.telegram.updates import Json
from worker_agent.errors import Outage
from worker_agent.testing import AppTester

ANN = 7
STRANGER = 8
SECRET = "s" * 16
ODD_VALUES = ["\ud83d", "\0" * 600, None, 10**30, float("nan"), [1], {"a": 1}]


async def chat(ctx: Context, message: str) -> str:
    return message


class Bot:
    """A Telegram channel whose API is in memory. It has both a poller and a webhook."""

    def __init__(self) -> None:
        self.pending: list[Json] = []
        self.sent: list[tuple[int, str]] = []
        self._count = 0
        self.app = App()
        self.channel = Telegram(token="1:a", secret=SECRET)
        self.app.channel(self.channel, task=self.app.task(chat, serial="thread"))
        self.channel._poller._switch_to_webhook = None
        self.tester = AppTester(self.app)

    async def request(self, _method: str, url: str, _timeout_s: float, **content: Any) -> tuple[int, bytes]:
        fields = content["json"]
        result: object = {"username": "bot", "message_id": 1}
        if url.endswith("getUpdates"):
            self.pending = [each for each in self.pending if each["update_id"] >= fields.get("offset", 0)]
            result = self.pending
        elif url.endswith("sendMessage"):
            self.sent.append((int(fields["chat_id"]), fields["text"]))
        return 200, json.dumps({"ok": True, "result": result}).encode().replace(b"RAW", b"\xff\x01")

    def update(self, sender: object, text: str, **fields: Any) -> Json:
        self._count += 1
        message = {"message_id": self._count, "from": {"id": sender}, "chat": {"id": sender}, "text": text}
        return {"update_id": self._count, "message": message | fields}

    async def code(self, user: str) -> str:
        invitation = await self.tester.run("channels.telegram.link", user=user)
        return str(invitation["code"])

    async def poll(self, updates: list[Json]) -> None:
        self.pending = updates
        await self.tester.run("channels.telegram.poll", user="channels.telegram.poll")
        await self.tester.advance(2)
        assert self.pending == []

    async def post(self, updates: list[Json]) -> None:
        for update in updates:
            headers = {"X-Telegram-Bot-Api-Secret-Token": SECRET}
            reply = await self.tester.webhook("/channels/telegram", json.dumps(update).encode(), headers)
            assert reply.status < 300
        await self.tester.advance(2)


def count_tasks(tester: AppTester) -> Counter[str]:
    return Counter(name.rpartition(".")[2] for name, _, _ in tester.children.values())


@pytest.fixture
async def bot(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Bot]:
    bot = Bot()
    monkeypatch.setattr(api, "_request", bot.request)
    monkeypatch.setattr(polling, "POLLS_PER_RUN", 1)
    async with bot.tester:
        await bot.poll([bot.update(ANN, await bot.code("ann"))])
        bot.sent.clear()
        yield bot


def spoiled(value: object) -> Iterator[Any]:
    """Yield copies of a JSON value in which one part, at any depth, is odd."""
    yield from ODD_VALUES
    if isinstance(value, dict):
        for key, part in value.items():
            yield from (value | {key: each} for each in spoiled(part))


@pytest.mark.parametrize("deliver", [Bot.poll, Bot.post])
async def test_no_update_stops_the_others(bot: Bot, deliver: Any) -> None:
    """Each field of a message and of a press gets each odd value."""
    file = {"file_id": "a", "file_name": "a", "file_size": 1}
    message = bot.update(STRANGER, "RAW", document=file, quote={"text": "a"})["message"]
    press = {"id": "1", "from": {"id": STRANGER}, "data": "a", "message": {"chat": {"id": STRANGER}}}
    contents = [{"message": each} for each in spoiled(message)] + [{"callback_query": each} for each in spoiled(press)]
    updates = [{"update_id": bot.update(STRANGER, "")["update_id"]} | each for each in contents]
    updates += [bot.update(sender, "hi") for sender in ("", *ODD_VALUES)]
    await deliver(bot, [*updates, bot.update(ANN, "cut \ud83d")])
    assert bot.sent == [(ANN, "cut \ufffd")]


async def test_a_channel_of_the_app_gets_the_same_care(bot: Bot) -> None:
    """Its own poller passes messages to `receive`."""

    @bot.app.task(cross_user=True)
    async def fetch(ctx: Context) -> None:
        for address in ("", "a" * 600, "\ud83d", str(ANN)):
            await bot.channel.receive(ctx, Incoming("id", address, "cut \ud83d"))

    await bot.tester.run(fetch)
    await bot.tester.advance(2)
    assert bot.sent == [(ANN, "cut \ufffd")]


@pytest.mark.parametrize("text", ["/start", "hello", "/start link-{:020}"])
async def test_a_strangers_flood_takes_a_few_tasks(bot: Bot, text: str) -> None:
    """Their number does not depend on that of the messages."""
    before = count_tasks(bot.tester)
    flood = [bot.update(STRANGER, text.format(number)) for number in range(10)]
    await bot.poll([*flood, bot.update(ANN, "/start")])
    assert (ANN, WELCOME) in bot.sent
    assert count_tasks(bot.tester) - before <= Counter(route=2, greet=1, directory=CODES_MAX, receive=1)


async def test_the_messages_of_one_poll_keep_their_order(bot: Bot) -> None:
    """Those after a valid code belong to its user."""
    texts = ["/start", "early", await bot.code("bob"), "one", "two"]
    await bot.poll([bot.update(STRANGER, each) for each in texts])
    assert bot.sent == [(STRANGER, "This address is now linked to bob."), (STRANGER, "one\ntwo")]


async def test_a_repeated_poll_with_a_further_message_repeats_no_turn(bot: Bot) -> None:
    """The first confirmation was lost."""
    first = [bot.update(ANN, "one"), bot.update(ANN, "two")]
    await bot.poll(first)
    await bot.poll([*first, bot.update(ANN, "three")])
    assert bot.sent == [(ANN, "one\ntwo"), (ANN, "three")]


async def test_a_crowd_does_not_use_up_the_bots_rate_limit(bot: Bot) -> None:
    """A newcomer with a valid code is still answered."""
    await bot.post([bot.update(100 + number, "/start") for number in range(GREETINGS_MAX + 5)])
    await bot.post([bot.update(STRANGER, await bot.code("bob"))])
    assert [text for _, text in bot.sent] == [NOT_LINKED] * GREETINGS_MAX + ["This address is now linked to bob."]


def test_one_stranger_leaves_greetings_for_others() -> None:
    """The limit renews."""
    greetings = Greetings()
    assert sum(greetings.take("a", 0) for _ in range(200)) == SENDER_GREETINGS_MAX
    assert greetings.take("b", 0)
    assert greetings.take("a", WINDOW_S)


class MemoryInbox:
    """Mails whose ids count from 1. Reading those in `failing` is an outage."""

    def __init__(self, senders: list[str], failing: set[str]) -> None:
        self._senders = senders
        self.failing = failing

    def search(self, cursor: str, count_max: int) -> tuple[list[str], str]:
        numbers = range(int(cursor or 0) + 1, len(self._senders) + 1)
        mail_ids = [str(number) for number in numbers[:count_max]]
        return mail_ids, mail_ids[-1] if mail_ids else cursor

    def read(self, mail_id: str, _bytes_max: int) -> bytes:
        if mail_id in self.failing:
            raise Outage("NO the message cannot be converted")
        return f"DKIM-Signature: a\r\nFrom: {self._senders[int(mail_id) - 1]}\r\n\r\nhi".encode(
            errors="surrogateescape"
        )


@asynccontextmanager
async def polled(inbox: object) -> AsyncIterator[tuple[AppTester, dict[str, str]]]:
    """Link Ann and poll once. Yield the tester, and the user of each check by the id of its mail."""
    checked = {}

    class Recorded(Email):
        async def _check(self, ctx: Context, mail_id: str, retries: int = 0) -> None:
            checked[mail_id] = ctx.user

    app = App()
    app.channel(Recorded(Mock(inbox=lambda: nullcontext(inbox))), task=app.task(chat, serial="thread"))
    async with AppTester(app) as tester:
        tester.state["ann"]["channels/links/email"] = {"address": "ann@a.test", "since_ms": 1, "secret": "a"}
        await tester.run("channels.email.reindex", user="ann")
        await tester.run("channels.email.poll", user="channels.email.poll")
        await tester.advance(1)
        yield tester, checked


@pytest.mark.parametrize(
    ("earlier", "failing"),
    [
        pytest.param(["a" * 600 + "@a.test", "\udcff\0@a.test"], [], id="odd senders"),
        pytest.param(["ann@a.test"], ["1"], id="a mail that cannot be fetched"),
        pytest.param(["spam@a.test"] * 2 * POLL_MAILS_MAX, [], id="a flood"),
    ],
)
async def test_one_poll_reaches_a_users_mail(earlier: list[str], failing: list[str]) -> None:
    """A mail that could not be fetched is not lost."""
    inbox = MemoryInbox([*earlier, "ann@a.test"], set(failing))
    async with polled(inbox) as (tester, checked):
        assert list(checked) == [str(len(earlier) + 1)]
        assert count_tasks(tester)["directory"] < 10
        inbox.failing.clear()
        for task_id, (name, _, user) in tester.children.items():
            if name == "channels.email.reread":  # The tester does not retry by itself.
                await tester.run(name, {"mail_id": "1"}, user=user, task_id=task_id)
        await tester.advance(1)
        assert list(checked)[1:] == failing


async def test_signed_mail_does_not_wait_for_unsigned_mail_in_its_senders_name() -> None:
    """Their checks run as different users, and so in different lines."""
    inbox = Mock()
    inbox.search.return_value = ["1", "2"], "2"
    mails = {"1": b"From: ann@a.test\r\n\r\n", "2": b"DKIM-Signature: a\r\nFrom: ann@a.test\r\n\r\n"}
    inbox.read.side_effect = lambda mail_id, *_, **__: mails[mail_id]  # The schedule may poll a second time.
    async with polled(inbox) as (_, checked):
        assert checked["1"] != checked["2"]
