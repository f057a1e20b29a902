"""SMS count against the user's budget, in `AppTester`."""

import pytest

from tests.support.drivers.chat import CHAT, PHONE, linked_world
from tests.support.wallets import Wallets
from worker_agent.channels.outbound import OVER_BUDGET_NOTICE


async def test_only_one_reply_and_one_notice_a_day_overdraw(monkeypatch: pytest.MonkeyPatch) -> None:
    """A try that Twilio refuses is free, what was held back is not sent later, and a free channel goes on."""
    async with linked_world(monkeypatch) as world:
        await world.link_phone()
        wallets = Wallets(monkeypatch)
        wallets.budgets_usd["ann"] = 0.03
        world.twilio.failures[PHONE].append(400)
        await world.run("notify", texts=["refused", "a" * 200, "b", "c"])
        assert world.texts(PHONE) == ["a" * 200, OVER_BUDGET_NOTICE]
        assert len(world.texts(CHAT)) == 4
        assert await world.sms("one") == "echo: one"
        for text in "two", "refund":
            await world.tester.post("chat", text, user="ann", thread="sms")
        await world.tester.advance(86_400)
        assert world.texts(PHONE) == []
        assert wallets.spent_usd["ann"] == pytest.approx(4 * 0.013)

        await world.run("notify", texts=["d", "e"])
        assert world.texts(PHONE) == [OVER_BUDGET_NOTICE]
