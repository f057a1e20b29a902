"""Twilio's status callbacks, and the price and length of an SMS, in `AppTester`."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from coordinator.common.model.errors import Forbidden
from tests.support.drivers.chat import CHAT, PHONE, World, linked_world, said
from tests.support.servers.messaging import Sent
from worker_agent.channels.tariff import count_segments

REMINDER = [said("Tea!"), Sent("sendDocument", file=b"menu")]


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    async with linked_world(monkeypatch) as linked:
        await linked.link_phone()
        linked.twilio.queued.clear()
        yield linked


async def report(world: World, index: int, status: str, error_code: int = 0) -> None:
    reply = await world.tester.webhook(*world.twilio.queued[index].callback(status, error_code))
    assert reply.status == 204
    await world.tester.advance(1)


def problems(world: World) -> list[str]:
    """Return the errors of the dead letters."""
    return [f"{type(each).__name__}: {each}" for each in world.tester._errors.values()]


async def test_an_undelivered_reminder_takes_another_channel_once(world: World) -> None:
    """Callbacks come for each part, repeatedly and in any order, and a forged one does nothing."""
    await world.run("remind", thread="sms")
    genuine = world.twilio.queued[0].callback("undelivered", 30034)
    with pytest.raises(Forbidden):
        await world.tester.webhook(*genuine._replace(headers=world.twilio.queued[0].callback("sent").headers))
    await report(world, 0, "sent")
    await report(world, 1, "delivered")
    assert world.received(CHAT) == problems(world) == []

    for index, status in (0, "undelivered"), (0, "undelivered"), (0, "queued"), (1, "failed"):
        await report(world, index, status, 30034)
    assert world.received(CHAT) == REMINDER
    first, _ = problems(world)
    assert first.startswith("UnregisteredNumber")
    assert all(each in first for each in ("30034", "A2P 10DLC", world.twilio.queued[0].sid))
    assert PHONE not in first


async def test_a_callback_may_overtake_the_response_and_meet_a_refusal(world: World) -> None:
    """The first part is reported before Twilio has answered, and the second is refused at once."""
    loop = asyncio.get_running_loop()
    callbacks = []

    def call_back(queued) -> None:
        request = world.tester.webhook(*queued.callback("undelivered", 30007))
        callbacks.append(asyncio.run_coroutine_threadsafe(request, loop))
        asyncio.run_coroutine_threadsafe(forwarded(), loop).result(20)

    async def forwarded() -> None:
        while world.bot.inbox(CHAT).qsize() < len(REMINDER):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    world.twilio.before_response = call_back
    world.twilio.failures[PHONE].extend([200, 400])
    await world.run("remind", thread="sms")
    await asyncio.wrap_future(callbacks[0])
    assert world.received(CHAT) == REMINDER


async def test_only_a_reminder_of_a_linked_number_moves(world: World) -> None:
    """A reply stays in its conversation, and a phone that is off is no problem of the cluster."""
    await world.sms("hi")
    await report(world, 0, "undelivered", 30003)
    assert world.received(CHAT) == problems(world) == []
    await world.run("remind", thread="sms")
    await report(world, 1, "undelivered", 30003)
    assert world.received(CHAT) == REMINDER

    await world.run("remind", thread="sms")
    await world.run("channels.sms.unlink")
    await report(world, -1, "failed")
    assert world.received(CHAT) == []
    assert len(problems(world)) == 1


async def test_a_refused_callback_url_stops_no_message(world: World) -> None:
    """Twilio posts incoming messages to hosts that it does not take for a callback."""
    world.twilio.refuses_callbacks = True
    assert await world.sms("hi") == "echo: hi"


async def test_a_new_file_is_asked_for_again(world: World) -> None:
    """Twilio can announce a file before it serves it."""
    url = world.twilio.file(b"abc", misses=1)
    assert await world.sms("", MediaUrl0=url, MediaContentType0="image/png") == "[File image/png]"


async def test_typography_is_replaced_unless_it_must_be_exact(world: World) -> None:
    """An address, code, an approval and a text that stays in UCS-2 anyway are sent as they were written."""
    await world.run("notify", texts=["It\u2019s \u201cfine\u201d\u2014really\u2026 9\u201310\u202fam"])
    assert world.texts(PHONE) == ['It\'s "fine" - really... 9-10 am']
    exact = ["https://a.example/1\u20132", "a.example\u2014b", "\u201c茶\u201d"]
    await world.run("notify", texts=[*exact, "```\nx = \u201ca\u201d\n```\nIt\u2019s"])
    assert world.texts(PHONE) == [*exact, "x = \u201ca\u201d\n\nIt's"]
    assert (await world.sms("ask Ann\u2019s")).startswith("Buy Ann\u2019s?")


async def test_parts_are_short_but_keep_a_url_and_an_approval_whole(world: World) -> None:
    """Twilio recommends at most 320 characters."""
    await world.run("notify", texts=["It\u2019s tea time. " * 100])
    parts = world.texts(PHONE)
    assert " ".join(parts) == ("It's tea time. " * 100).strip()
    assert max(map(count_segments, parts)) == 2
    for length in 400, 1_400:
        url = "https://a.example/" + "x" * length
        await world.run("notify", texts=[f"{'word ' * 20}{url} end"], is_notice=True)
        assert url in " ".join(world.texts(PHONE)).split()
    assert "x" * 900 in await world.sms("ask " + "x" * 900)


async def test_a_delivery_from_before_the_upgrade_keeps_its_parts(world: World) -> None:
    """Its journal has the parts that it has sent."""
    world.tester._cluster.owner.context.cluster_version = lambda: 2
    text = "It\u2019s tea time. " * 90 + "Now."
    await world.run("notify", texts=[text])
    assert world.texts(PHONE) == [text]
