"""Telegram and SMS in `AppTester`. They talk to local APIs."""

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from coordinator.apps.threads.controls import ANSWER_NEEDS_BUTTON
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.notices import FAILED_TEXT
from tests.support.drivers.chat import CHAT, OTHER, PHONE, World, linked_world, said
from tests.support.samples import block, file_sample
from tests.support.servers.llm import Provider
from tests.support.servers.messaging import BOT_TOKEN, Sent
from tests.support.webhooks import SECRET, standard_request, twilio_request
from worker_agent.channels.inbound import FILE_NOT_RECEIVED, NO_OPEN_QUESTION, QUESTION_CLOSED
from worker_agent.testing import AppTester


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    async with linked_world(monkeypatch) as linked:
        yield linked


async def test_the_directory_names_no_user_in_results_that_nobody_needs(world: World) -> None:
    """Results outlive an erasure. Only the use of the link code has to return the user."""
    await world.run("channels.telegram.unlink")
    children = world.tester.children
    task_ids = [each for each, (name, _, _) in children.items() if name == "channels.telegram.directory"]
    results = [await world.tester.result(each) for each in task_ids]
    assert [each["user"] for each in results if each] == ["ann"]


async def test_files_travel_both_ways(world: World) -> None:
    """A handler gets voice notes, photos and documents, and its own files are sent where the channel can."""
    bot = world.bot
    assert await world.ask(CHAT, voice=bot.file(b"abc", duration=1)) == [Sent("sendVoice", file=b"cba")]
    photo = [bot.file(b"small"), bot.file(b"large")]
    assert await world.ask(CHAT, caption="look", photo=photo) == [said("look"), Sent("sendPhoto", file=b"egral")]
    assert await world.ask(CHAT, document=bot.file(b"12", mime_type="text/csv")) == [Sent("sendDocument", file=b"21")]
    assert sum(name.startswith("threads/telegram/") for name in world.tester.blobs["ann"]) == 6
    await world.link_phone()
    assert await world.sms("", MediaUrl0=world.twilio.file(b"abc"), MediaContentType0="image/png") == "[File image/png]"
    assert await world.sms("", MediaUrl0=f"{bot.url}/elsewhere", MediaContentType0="image/png") == FILE_NOT_RECEIVED


async def test_a_photo_that_telegram_refuses_is_sent_as_a_document(world: World) -> None:
    """A screenshot of a long page is too large for a photo."""
    (reply,) = await world.ask(CHAT, photo=[world.bot.file(bytes(11 << 20))])
    assert (reply.method, len(reply.file)) == ("sendDocument", 11 << 20)


async def test_telegram_fetches_no_link(world: World) -> None:
    """A preview would send whatever a model has put into a link to that link's host."""
    await world.ask(CHAT, "https://evil.example/?code=4711 [here](https://evil.example/4711)")
    await world.ask(CHAT, "ask https://evil.example/4711")
    assert world.bot.previews == []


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
    assert reply.text == FAILED_TEXT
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
        assert world.texts(sender) == [QUESTION_CLOSED]
    for words in "yes", "Yes please", "No, thanks!", "OK", "Yes, send it":
        assert await world.ask(CHAT, words) == [said(ANSWER_NEEDS_BUTTON)]
    await world.update(world.bot.press(CHAT, car.buttons[1]))
    assert world.texts(CHAT) == ["True from user False from user"]


async def test_a_message_withdraws_a_question(world: World) -> None:
    """The old button then does nothing, and "yes" is an ordinary message again."""
    (tea,) = await world.ask(CHAT, "ask tea")
    assert await world.ask(CHAT, "coffee, please") == [said("echo: coffee, please")]
    await world.update(world.bot.press(CHAT, tea.buttons[0]))
    assert world.texts(CHAT) == [QUESTION_CLOSED]
    assert await world.ask(CHAT, "yes") == [said("echo: yes")]


async def test_a_question_shows_buttons_only_while_it_is_open(world: World) -> None:
    """An answer closes it, and so does a message or a command."""
    (tea,) = await world.ask(CHAT, "ask tea car")
    assert list(world.bot.with_buttons.values()) == ["Buy tea?"]
    await world.update(world.bot.press(CHAT, tea.buttons[0]))
    assert list(world.bot.with_buttons.values()) == ["Buy car?"]
    for text in ("coffee, please", "/stop", "/new"):
        await world.ask(CHAT, "ask tea")
        await world.ask(CHAT, text)
        assert not world.bot.with_buttons


async def test_a_deleted_question_holds_up_no_reply(world: World) -> None:
    """Telegram refuses to edit it."""
    await world.ask(CHAT, "ask tea")
    world.bot.with_buttons.clear()
    assert await world.ask(CHAT, "coffee") == [said("echo: coffee")]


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


async def test_a_reminder_that_one_channel_refuses_goes_to_another(world: World) -> None:
    """The reply to "Cancel" stays where it is, and a message that all channels refuse does not circle."""
    await world.link_phone()
    world.twilio.failures[PHONE].extend([400] * 5)
    await world.tester.webhook(*twilio_request("/channels/sms", Body="Cancel", From=PHONE, MessageSid="SM1"))
    await world.tester.advance(3)
    await world.run("remind", thread="sms")
    assert world.received(CHAT) == [said("Tea!"), Sent("sendDocument", file=b"menu")]

    world.bot.failures[str(CHAT)].extend([403] * 2)
    await world.run("remind", thread="sms")
    assert world.received(CHAT) == world.received(PHONE) == []


@pytest.mark.parametrize("thinking_s", [2, 10])
async def test_a_message_withdraws_no_question_that_comes_after_it(world: World, thinking_s: int) -> None:
    """The quicker question opens while the message still waits for others to join it."""
    assert await world.ask(CHAT, f"draft {thinking_s}") == []
    await world.update(world.bot.message(CHAT, "Thanks!"), then_s=15)
    (question,) = [each for each in world.received(CHAT) if each.buttons]
    await world.update(world.bot.press(CHAT, question.buttons[0]))
    assert world.texts(CHAT) == ["sent: True"]


async def test_a_quoted_photo_is_attached_but_a_quoted_voice_is_not(world: World) -> None:
    """A transcript of the recording would pass for the user's own words."""
    replies = await world.ask(CHAT, "What is this?", reply_to_message={"photo": [world.bot.file(b"cat")]})
    assert replies[-1] == Sent("sendPhoto", file=b"tac")
    (reply,) = await world.ask(CHAT, "And this?", reply_to_message={"voice": world.bot.file(b"abc")})
    assert reply.text.startswith("echo: And this?")


async def test_the_guide(monkeypatch: pytest.MonkeyPatch) -> None:
    """The guide's own channel links an address, answers it and speaks first."""
    sent = []

    async def take(request: web.Request) -> web.Response:
        sent.append((await request.json())["text"])
        return web.Response()

    (server := web.Application()).router.add_post("/", take)
    async with TestServer(server) as running:
        settings = {"BOT_TOKEN": BOT_TOKEN, "TEAM_SECRET": SECRET}
        for name, value in (settings | {"TEAM_URL": str(running.make_url("/"))}).items():
            monkeypatch.setenv(name, value)
        code, module = block("agents/channels.md", "Add a channel"), dict[str, Any]()
        assert code.startswith(block("agents/channels.md", "Telegram"))
        exec(code, module)
        async with AppTester(module["app"]) as tester:
            for text in ((await tester.run("channels.team.link", user="ann"))["code"], "hi"):
                await tester.webhook(*standard_request("/channels/team", {"sender": "a1", "text": text}))
                await tester.advance(2)
            await tester.run("remind", {"text": "Tea!"}, user="ann")
            await tester.advance(1)
            kinds = [each.type for each in tester.transcript("team", user="ann")]
            assert kinds == ["notice", "user", "assistant", "end", "assistant"]
            await tester.run("channels.team.unlink", user="ann")
            await tester.run("remind", {"text": "Lunch!"}, user="ann")
            assert [each.text for each in tester.transcript("main", user="ann")] == ["Lunch!"]
    assert sent == ["This address is now linked to ann.", "You said: hi", "Tea!"]


@pytest.mark.smoke("Schedules")
async def test_the_readme() -> None:
    """The README's agent streams a model's reply into a thread, and schedules its greeting."""
    exec(file_sample("README.md", "my_agent.py"), module := dict[str, Any]())
    async with Provider().serving() as provider:
        async with AppTester(module["app"], ClusterConfig(llm=LlmSettings(base_url=provider.url))) as tester:
            assert await tester.result(await tester.post("ask", "hi", user="ann", thread="web")) == "HI"
            assert "".join(tester.output) == "HI"
            await tester.advance(86_400)
            assert tester.schedules("ann")["morning"].last_run
            assert tester.transcript("web", user="ann")[-1].text.startswith("Good morning")
            await tester.run("greet", user="bob")
            assert tester.transcript("main", user="bob")[-1].text.startswith("Good morning")
