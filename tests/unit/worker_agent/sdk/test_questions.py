"""An answer is used only for the question that the person was shown."""

from __future__ import annotations

import pytest

from worker_agent import App, Context, TaskFailed
from worker_agent.testing import AppTester


class Shop:
    """Its handler reads the price outside a step."""

    def __init__(self, *, selects: bool = False) -> None:
        self.price = 10
        self.charged: list[int] = []
        app = App()

        @app.task
        async def buy(ctx: Context) -> None:
            wait = ctx.select if selects else ctx.wait_for
            if await wait("ok", senders="user", prompt=f"{'Dear Ann. ' * 50}Charge {self.price}?", timeout_s=60):
                await ctx.step("charge", self.charge)
            await ctx.sleep(60)

        self.tester = AppTester(app)

    async def charge(self) -> None:
        self.charged.append(self.price)


@pytest.mark.parametrize("selects", [False, True])
async def test_a_yes_waits_until_its_own_question_is_asked_again(selects: bool) -> None:
    shop = Shop(selects=selects)
    task = await shop.tester.start("buy", user="ann", task_id="t")
    shop.price = 900
    await shop.tester.signal(task, "ok", sender="user")
    for _ in range(2):  # The second attempt finds the answer in the journal.
        await shop.tester.start("buy", user="ann", task_id="t")
        with pytest.raises(TaskFailed, match=r"another question.*Charge 10\?.*Charge 900\?.*keep-replies.*wording"):
            await shop.tester.result(task)
    shop.price = 10
    await shop.tester.run("buy", user="ann", task_id="t")
    assert shop.charged == [10]


@pytest.mark.parametrize("is_answered", [False, True])
async def test_a_question_may_change_if_it_times_out_or_has_been_acted_on(is_answered: bool) -> None:
    shop = Shop()
    task = await shop.tester.start("buy", user="ann")
    if is_answered:
        await shop.tester.signal(task, "ok", sender="user")
    shop.price = 900
    await shop.tester.result(task)
    assert shop.charged == ([10] if is_answered else [])
