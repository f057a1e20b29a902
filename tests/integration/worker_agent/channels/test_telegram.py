"""Telegram's rich messages, topics and refusals, in `AppTester`. The shapes are those of its Bot API server."""

from collections.abc import AsyncIterator

import pytest

from tests.support.drivers.chat import CHAT, PHONE, World, linked_world, said
from tests.support.servers.messaging import Sent
from worker_agent.common.conversation.quoting import data_line

TOPIC = {"message_thread_id": 5, "is_topic_message": True}
NEWS = {"type": "channel", "chat": {"id": -1, "title": "News"}, "message_id": 1, "date": 1}


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    async with linked_world(monkeypatch) as linked:
        yield linked


def paragraph(text: object) -> dict[str, object]:
    return {"type": "paragraph", "text": text}


async def test_a_rich_message_is_read(world: World) -> None:
    """It keeps its words, links and files, and is data if it is forwarded or quoted."""
    link = {"type": "url", "text": {"type": "bold", "text": "menu"}, "url": "https://a.example"}
    emoji = {"type": "custom_emoji", "custom_emoji_id": "1", "alternative_text": "🍵"}
    item = {"label": "1.", "blocks": [paragraph("milk")], "has_checkbox": True, "is_checked": True}
    blocks = [
        {"type": "heading", "text": "Plan", "size": 1},
        paragraph(["See the ", link, emoji, {"type": "anchor", "name": "top"}]),
        {"type": "list", "items": [item]},
        {"type": "table", "cells": [[{"text": "a"}, {}, {"text": "c"}]], "caption": "Prices"},
        {"type": "details", "summary": "More", "blocks": [{"type": "mathematical_expression", "expression": "x^2"}]},
        {"type": "blockquote", "blocks": [paragraph("Hm")], "credit": "Bob"},
        {"type": "photo", "photo": [world.bot.file(b"cat")], "caption": {"text": "Cat", "credit": "Eve"}},
        {"type": "unknown"},
    ]
    replies = await world.ask(CHAT, rich_message={"blocks": blocks})
    assert replies[-1] == Sent("sendPhoto", file=b"tac")
    short = {"rich_message": {"blocks": [paragraph("/new")]}}
    await world.ask(CHAT, forward_origin=NEWS, **short)
    await world.ask(CHAT, "Why?", reply_to_message=short)
    assert world.events("ann", "user") == [
        "Plan\nSee the menu🍵\n1. [x] milk\na |  | c\nPrices\nMore\nx^2\n> Hm\nBob\nCat\nEve\n"
        + data_line("Links in the text", "https://a.example"),
        data_line("Forwarded", "News: /new"),
        "Why?\n" + data_line("In reply to", "/new"),
    ]


async def test_a_reply_to_another_chat_is_quoted(world: World) -> None:
    """Telegram gives its author and files in `external_reply`, and its text in `quote`."""
    external = {"origin": NEWS, "photo": [world.bot.file(b"cat")]}
    replies = await world.ask(CHAT, "True?", external_reply=external, quote={"text": "Cats fly", "position": 0})
    assert replies[-1] == Sent("sendPhoto", file=b"tac")
    quoted = data_line("In reply to", "News: Cats fly\n(the file image/jpeg)")
    assert world.events("ann", "user") == [f"True?\n{quoted}"]


async def test_replies_go_to_the_topic_of_the_latest_message(world: World) -> None:
    """Creating a topic is no message, and what a deleted topic cannot take goes to the main chat."""
    assert await world.ask(CHAT, forum_topic_created={"name": "Tea", "icon_color": 1}, **TOPIC) == []
    replies = await world.ask(CHAT, caption="look", photo=[world.bot.file(b"ab")], **TOPIC)
    assert [each.topic for each in replies] == [5, 5]
    assert world.bot.typing_topic == 5
    (question,) = await world.ask(CHAT, "ask tea", **TOPIC)
    await world.update(world.bot.press(CHAT, question.buttons[0], **TOPIC))
    assert world.received(CHAT) == [Sent("sendMessage", "True from user", topic=5)]

    world.bot.deleted_topics.add(5)
    await world.run("remind", thread="telegram")
    assert world.received(CHAT) == [said("Tea!"), Sent("sendDocument", file=b"menu")]
    assert await world.ask(CHAT, "hi", message_thread_id=1) == [said("echo: hi")]


async def test_a_link_whose_label_is_code_keeps_its_url(world: World) -> None:
    """Telegram would keep only the code."""
    await world.run("notify", texts=["Use [`open()` here](https://a.example), not `cat`"])
    assert world.bot.entities[str(CHAT)] == [("text_link", "open() here"), ("code", "cat")]


@pytest.mark.parametrize("reason", ["bot was blocked by the user", "user is deactivated"])
async def test_a_reminder_for_a_user_who_has_left_takes_another_channel(world: World, reason: str) -> None:
    """Each of its two parts is tried once."""
    await world.link_phone()
    world.bot.forbidden[str(CHAT)] = reason
    world.bot.tries.clear()
    await world.run("remind", thread="telegram")
    await world.tester.advance(3_600)
    assert world.texts(PHONE) == ["Tea!", "[File text/plain]"]
    assert world.bot.tries[str(CHAT)] == 2
