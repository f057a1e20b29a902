"""The agent of the guide to payments is as safe as the page says, with a model that calls its tools."""

import asyncio
from typing import Any

import httpx
import pytest

from tests.integration.worker_agent.sdk.integrations.test_guides import approve, echo, file_of, load, say, texts
from worker_agent import InvalidRequest
from worker_agent.testing import AppTester, StandInModel, ToolCall

pytestmark = pytest.mark.full

BOOK = ToolCall("book", {"seat": "Row 12 A"})
"""A model may write what a signal's name cannot hold."""
HOLD_S = 15 * 60


class BoxOffice:
    """Replaces the page's three functions."""

    def __init__(self) -> None:
        self.price = 40
        self.holds: set[str] = set()
        self.payments: list[int] = []
        self.error: Exception | None = None
        self.hangs_in = ""
        self.is_hanging = asyncio.Event()

    @property
    def signal(self) -> str:
        [hold] = self.holds
        return f"book-{hold}"

    async def reserve(self, hold: str, seat: str) -> int:
        self.holds.add(hold)
        await self._respond("reserve")
        return self.price

    async def pay(self, hold: str, price: int) -> None:
        self.payments.append(price)
        await self._respond("pay")
        if self.error:
            raise self.error

    async def release(self, hold: str) -> None:
        self.holds.discard(hold)

    async def _respond(self, name: str) -> None:
        if self.hangs_in == name and not self.is_hanging.is_set():
            self.is_hanging.set()
            await asyncio.Event().wait()

    def serve(self, *script: Any) -> AppTester:
        page = load(file_of("waiting.md"))
        page.update(reserve=self.reserve, pay=self.pay, release=self.release)
        return AppTester(page["app"], model=StandInModel(list(script)))


async def ask_for_seat(tester: AppTester) -> str:
    return await tester.post("assistant", "Book 12A", user="ann", thread="a")


@pytest.mark.parametrize(
    ("error", "reply"), [(None, "Booked Row 12 A for $40."), (httpx.ReadTimeout(""), "may have gone")]
)
async def test_a_yes_pays_the_shown_price_once(error: Exception | None, reply: str) -> None:
    office = BoxOffice()
    office.error = error
    async with office.serve(BOOK, echo) as tester:
        turn = await ask_for_seat(tester)
        assert tester.transcript("a", user="ann")[-1].text == "Pay $40 for Row 12 A?"
        office.price = 900
        await tester.advance(300)
        assert reply in await approve(tester, turn)
    assert office.payments == [40]


@pytest.mark.parametrize("error", [None, httpx.ReadTimeout("")])
async def test_a_regenerated_turn_does_not_pay_again(error: Exception | None) -> None:
    office = BoxOffice()
    office.error = error
    async with office.serve(BOOK, echo, BOOK, echo) as tester:
        await approve(tester, await ask_for_seat(tester))
        first_holds = set(office.holds)
        turn = await tester.regenerate("assistant", 1, user="ann", thread="a")
        assert "An earlier booking" in await approve(tester, turn)
    assert office.payments == [40]
    assert office.holds == first_holds


@pytest.mark.parametrize(("other_seat", "payments"), [("Row 12 A", [40]), ("12B", [40, 40])])
async def test_two_chats_pay_once_for_each_seat(other_seat: str, payments: list[int]) -> None:
    office = BoxOffice()
    async with office.serve(BOOK, ToolCall("book", {"seat": other_seat}), echo, echo) as tester:
        turns = [await tester.post("assistant", "Book it", user="ann", thread=each) for each in "ab"]
        questions = [tester.transcript(each, user="ann")[-1] for each in "ab"]
        await asyncio.gather(*(tester.signal(each.turn, each.signal, True) for each in questions))
        await asyncio.gather(*map(tester.result, turns))
    assert office.payments == payments


async def test_a_crash_during_the_payment_does_not_repeat_it() -> None:
    office = BoxOffice()
    office.hangs_in = "pay"
    async with office.serve() as tester:
        await tester.start("book", {"seat": "12A"}, user="ann", task_id="t")
        paying = asyncio.create_task(tester.signal("t", office.signal, True))
        await office.is_hanging.wait()
        attempt = asyncio.create_task(tester.run("book", {"seat": "12A"}, user="ann", task_id="t"))
        await asyncio.sleep(0)
        attempt.cancel()
        paying.cancel()
        await asyncio.wait([attempt, paying])
        assert "may have gone" in await tester.run("book", {"seat": "12A"}, user="ann", task_id="t")
    assert office.payments == [40]


@pytest.mark.parametrize("reaction", ["silence", "no", "reason", "message", "stop"])
async def test_without_a_yes_the_seat_is_released(reaction: str) -> None:
    office = BoxOffice()
    async with office.serve(BOOK, echo) as tester:
        turn = await ask_for_seat(tester)
        assert office.holds
        match reaction:
            case "no":
                await tester.signal(turn, office.signal, False)
            case "reason":
                with pytest.raises(InvalidRequest, match="send true or false"):
                    await tester.signal(turn, office.signal, "no, wrong seat")
            case "message":
                await say(tester, "assistant", "no, wrong seat")
            case "stop":
                tester.cancel(turn)
        await tester.advance(HOLD_S + 1)
    assert not office.holds
    assert not office.payments


async def test_a_stop_during_the_reservation_releases_it_too() -> None:
    office = BoxOffice()
    office.hangs_in = "reserve"
    async with office.serve(BOOK) as tester:
        asking = asyncio.create_task(ask_for_seat(tester))
        await office.is_hanging.wait()
        tester.cancel(tester.transcript("a", user="ann")[0].turn)
        await asking
        await tester.advance(HOLD_S + 1)
    assert not office.holds


async def test_later_prompts_have_only_what_the_guard_returned() -> None:
    async with BoxOffice().serve("Noted.", texts) as tester:
        await say(tester, "assistant", "You idiot")
        await say(tester, "assistant", "Use 4242 4242 4242 4242")
        prompt = await say(tester, "assistant", "Well?")
    assert "Use [card]" in prompt
    assert "4242" not in prompt
    assert "idiot" not in prompt


@pytest.mark.parametrize("separator", ["", " ", "-", ".", "  ", "\N{NO-BREAK SPACE}", "\r\n", " - "])
async def test_the_guard_masks_every_digit_of_a_card(separator: str) -> None:
    check = load(file_of("waiting.md"))["check"]
    card = separator.join(["4242"] * 4)
    assert await check(None, f"Use {card} for 12A", []) == "Use [card] for 12A"
    assert await check(None, f"Order 1234567890 {card}", []) == "Order [card]"
