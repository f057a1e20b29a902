"""Linking a phone, its PIN, and the assistant's own calls, in `AppTester`. The app is the guide's."""

import asyncio
import logging
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from coordinator.common.model.keys import STRANGERS_USER
from tests.support.samples import block
from tests.support.wallets import Wallets
from tools.dev import telephone
from tools.dev.telephone import BUSY, HUNG_UP, Caller, Exchange
from worker_agent import Context, channels
from worker_agent.channels.phone import billing, menu
from worker_agent.channels.phone.channel import ANSWER_TIMEOUT_S
from worker_agent.channels.phone.model import Ticket
from worker_agent.channels.phone.seal import Seal
from worker_agent.channels.phone.tasks import CALL_BACK_DELAY_S, LOCK_NOTICE, RECONNECTIONS_MAX, UNLINKED, Switchboard
from worker_agent.testing import AppTester, StandInModel

ANN, BOB, PIN, OTHER_PIN = "+15551000001", "+15551000002", "481516", "234210"
TRY_AGAIN = f"{menu.WRONG} Please try again."


@dataclass
class World:
    tester: AppTester
    exchange: Exchange
    model: StandInModel

    def phone(self, number: str) -> Caller:
        return Caller(self.exchange, number, self._post)

    async def _post(self, path: str, body: bytes, headers: dict[str, str]) -> tuple[int, str]:
        reply = await self.tester.webhook(path, body, headers)
        return reply.status, reply.body

    async def code(self, user: str) -> str:
        return str((await self.tester.run("channels.phone.link", user=user))["code"])

    async def address(self, user: str) -> Any:
        return await self.tester.run("channels.phone.address", user=user)

    async def called_back(self, user: str, number: str) -> Caller:
        caller = self.phone(number)
        await caller.dial()
        assert await caller.enter(await self.code(user)) == menu.CALLING_BACK
        await self.tester.advance(CALL_BACK_DELAY_S + 1)
        assert f"links your number to {user}" in await caller.pick_up()
        return caller

    async def link(self, user: str, number: str, pin: str = PIN) -> Caller:
        caller = await self.called_back(user, number)
        assert await caller.enter(pin) == menu.ASK_REPETITION
        await caller.key(pin)
        await self.tester.advance(1)
        return caller

    async def gets_in(self, number: str, pin: str) -> bool:
        caller = self.phone(number)
        await caller.dial()
        await caller.key(pin)
        await caller.hang_up()
        return bool(caller.ticket)

    async def remind(self) -> str:
        return await self.tester.start("remind", {"text": "Tea!"}, user="ann")


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    """Link Ann."""
    settings = {
        "TWILIO_SID": telephone.ACCOUNT_SID,
        "TWILIO_TOKEN": telephone.AUTH_TOKEN,
        "TWILIO_NUMBER": telephone.NUMBER,
        "PUBLIC_URL": telephone.PUBLIC_URL,
    }
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    with Exchange() as exchange:
        monkeypatch.setattr(channels, "Phone", partial(channels.Phone, api_url=exchange.url))
        module: dict[str, Any] = {}
        code = block("agents/channels.md", "Call the user")
        assert code.startswith(block("agents/channels.md", "Phone calls"))
        exec(code, module)
        model = StandInModel()
        async with AppTester(module["app"], model=model) as tester:
            world = World(tester, exchange, model)
            caller = await world.link("ann", ANN)
            assert caller.ticket
            await caller.hang_up()
            yield world


@pytest.mark.smoke("phone calls")
async def test_only_the_pin_from_the_linked_number_connects(world: World, caplog: pytest.LogCaptureFixture) -> None:
    """A stranger cannot tell whether a number is linked, and a call has three tries."""
    caplog.set_level(logging.INFO)
    assert await world.address("ann") == ANN
    for number, pin in (ANN, OTHER_PIN), (BOB, PIN):
        caller = world.phone(number)
        assert await caller.dial() == menu.ASK_PIN
        assert [await caller.enter(pin), await caller.enter(pin)] == [TRY_AGAIN, TRY_AGAIN]
        assert [await caller.enter(pin), await caller.hear()] == [f"{menu.WRONG} {menu.GOODBYE}", HUNG_UP]
    assert await world.gets_in(ANN, PIN)
    assert PIN not in repr(world.tester.state["ann"]) + caplog.text
    await world.tester.run("channels.phone.unlink", user="ann")
    assert not await world.gets_in(ANN, PIN)
    assert "pin_hash" not in repr(world.tester.state["ann"])


async def test_wrong_pins_lock_the_number_until_it_is_linked_again(world: World) -> None:
    """Hanging up gives no new tries, nor does calling many times at once, and the user is told."""
    world.tester.state["ann"]["channels/links/sms"] = {}
    for _ in range(2):
        assert not any([await world.gets_in(ANN, OTHER_PIN) for _ in range(4)])
        assert await world.gets_in(ANN, PIN)
    await asyncio.gather(*(world.gets_in(ANN, OTHER_PIN) for _ in range(6)))
    await world.tester.advance(30 * 86_400)
    assert not await world.gets_in(ANN, PIN)
    assert [each.text for each in world.tester.transcript("sms", user="ann")] == [LOCK_NOTICE]

    await world.link("ann", ANN, OTHER_PIN)
    assert await world.gets_in(ANN, OTHER_PIN)
    assert not await world.gets_in(ANN, PIN)


async def test_a_forged_number_cannot_be_linked(world: World) -> None:
    """The call back goes to the number's owner, and even they cannot take a number from another user."""
    await world.called_back("eve", BOB)
    assert await world.address("eve") is None
    assert await (await world.link("eve", ANN, OTHER_PIN)).hear() == menu.TAKEN
    assert await world.gets_in(ANN, PIN)

    await world.link("ann", BOB)  # She has a new number.
    assert not await world.gets_in(ANN, PIN)
    assert (await world.link("eve", ANN, OTHER_PIN)).ticket


async def test_a_code_works_once_and_expires(world: World) -> None:
    used, late = await world.code("bob"), await world.code("bob")
    caller = world.phone(BOB)
    await caller.dial()
    assert await caller.enter(used) == menu.CALLING_BACK
    await caller.dial()
    assert await caller.enter(used) == TRY_AGAIN
    await world.tester.advance(601)
    assert await caller.enter(late) == TRY_AGAIN


async def test_a_new_pin_must_be_suitable_and_repeated(world: World) -> None:
    caller = await world.called_back("bob", BOB)
    assert (await caller.enter("123456")).startswith(menu.UNSUITABLE)
    await caller.enter(PIN)
    assert (await caller.enter(OTHER_PIN)).startswith(menu.DIFFERENT)
    assert (await caller.enter("4815")).startswith(menu.UNSUITABLE)
    assert await caller.hear() == HUNG_UP
    assert await world.address("bob") is None


async def test_only_the_verified_call_reconnects_and_not_for_ever(world: World) -> None:
    earlier, caller = world.phone(ANN), world.phone(ANN)
    for each in earlier, caller:
        await each.dial()
        await each.key(PIN)
    await earlier.lose_connection()
    assert await earlier.hear() == menu.UNAVAILABLE

    for pause_s in [60] * 10 + [0] * (RECONNECTIONS_MAX - 1):
        await world.tester.advance(pause_s)
        ticket = caller.ticket
        await caller.lose_connection()
        assert caller.ticket != ticket
    await caller.lose_connection()
    assert await caller.hear() == menu.UNAVAILABLE


async def test_a_reminder_says_whether_it_has_reached_the_user(world: World) -> None:
    """Without the PIN, as when a voicemail picks up, nothing is said or stored."""
    tester, caller = world.tester, world.phone(ANN)
    unanswered = await world.remind()
    await caller.let_ring()
    assert await tester.result(unanswered) is False

    to_voicemail = await world.remind()
    assert await caller.pick_up() == menu.ASK_PIN_WHEN_CALLING
    await tester.advance(ANSWER_TIMEOUT_S + 1)  # The report of its end is lost, too.
    assert await tester.result(to_voicemail) is False

    answered = await world.remind()
    await caller.pick_up()
    assert await caller.enter(OTHER_PIN) == TRY_AGAIN
    await caller.key(PIN)
    assert await tester.result(answered) is True
    await caller.hang_up()
    assert [each.text for each in tester.transcript("phone", user="ann")] == ["Tea!"]

    world.exchange.barred.add(ANN)
    assert await tester.result(await world.remind()) is False
    assert await tester.run("remind", {"text": "Tea!"}, user="bob") is False
    assert world.exchange.ringing(ANN).empty()


async def test_a_call_is_paid_by_the_minute_until_a_limit(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It ends by hanging up, at the time limit, or at the budget. The user then hears why once, and is not rung."""
    wallets = Wallets(monkeypatch)
    wallets.budgets_usd["ann"] = 0.95
    monkeypatch.setattr(billing, "MINUTES_MAX", 4)
    world.exchange.calls.clear()
    world.exchange.now_s = lambda: world.tester.now().timestamp()
    caller = world.phone(ANN)
    for seconds, minutes, last_words in (130, 3, ""), (600, 7, menu.TIME_IS_UP), (600, 9, menu.OVER_BUDGET):
        await caller.dial()
        await caller.key(PIN)
        await caller.lose_connection()
        await world.tester.advance(seconds)
        await caller.hang_up()
        assert world.exchange.calls[caller.call_id].last_words == last_words
        assert world.exchange.billed_minutes(ANN) == minutes
        assert wallets.spent_usd["ann"] == minutes / 10
    assert [await caller.dial(), await caller.dial()] == [menu.OVER_BUDGET, BUSY]
    assert await world.tester.result(await world.remind()) is False
    assert world.exchange.ringing(ANN).empty()


async def test_strangers_share_one_allowance(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Users still get through when it is spent, and whoever forges their number can spend little of their budget."""
    wallets = Wallets(monkeypatch)
    wallets.budgets_usd[STRANGERS_USER] = 0.25
    assert [await world.phone(f"+1555200000{each}").dial() for each in range(3)] == [menu.ASK_PIN, menu.ASK_PIN, BUSY]
    assert await world.gets_in(ANN, PIN)
    for _ in range(8):
        await world.phone(ANN).dial()
    assert wallets.spent_usd["ann"] == (1 + billing.RINGS_WITHOUT_PIN_MAX) / 10


async def test_a_satellite_number_is_not_called_back(world: World) -> None:
    """Its owner would earn from each call."""
    caller = world.phone("+88216123456")
    await caller.dial()
    await caller.enter(await world.code("eve"))
    await world.tester.advance(CALL_BACK_DELAY_S + 1)
    assert world.exchange.ringing(caller.number).empty()


async def test_the_model_thinks_little_only_on_the_phone(world: World) -> None:
    for thread in "phone", "web":
        await world.tester.result(await world.tester.post("chat", "Hi", user="ann", thread=thread))
    assert [each.body["reasoning"]["effort"] for each in world.model.requests] == ["none", "high"]


@pytest.mark.full
async def test_a_caller_is_held_while_the_pin_check_is_slow(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Twilio follows the redirect, which has no digits, and gets the verdict on those that were keyed in."""
    pass_on = Switchboard._pass_on

    async def pass_on_later(switchboard: Switchboard, ctx: Context, event: Any) -> Any:
        await ctx.sleep(20)
        return await pass_on(switchboard, ctx, event)

    async def post(path: str, body: bytes, headers: dict[str, str]) -> tuple[int, str]:
        reply = await world.tester.webhook(path, body, headers)
        await world.tester.advance(21)
        return reply.status, reply.body

    monkeypatch.setattr(Switchboard, "_pass_on", pass_on_later)
    caller = Caller(world.exchange, ANN, post)
    await caller.dial()
    assert await caller.enter(PIN) == "One moment, please."
    assert caller.ticket


async def test_a_ticket_admits_one_socket_until_the_pin_changes(world: World) -> None:
    """A new PIN adds the message that makes the gateway ask again."""
    caller = world.phone(ANN)
    await caller.dial()
    await caller.key(PIN)
    ticket = Seal(telephone.AUTH_TOKEN, "ticket").open(caller.ticket["ticket"], Ticket)

    async def admit(socket_id: str) -> Any:
        arguments = {"ticket_ms": ticket.issued_ms, "socket_id": socket_id}
        return await world.tester.run("channels.phone.admit", arguments, user="ann")

    assert [await admit(each) for each in ("first", "second", "first")] == [True, False, True]
    await world.link("ann", ANN, OTHER_PIN)
    assert world.tester.transcript("phone", user="ann")[-1].text == UNLINKED
    assert not await admit("first")
