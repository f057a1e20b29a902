"""An answer is used only for the question that the person was shown."""

from __future__ import annotations

import pytest

from coordinator.fleet.tasks.waits import new_answer
from worker_agent import Adapter, App, Context, InvalidRequest, TaskFailed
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


async def start_asking(*prompts: str, in_steps: bool = False) -> tuple[AppTester, str]:
    """Start a task that asks questions in turn, with one signal name, and returns their answers."""
    app = App()

    async def ask(ctx: Context, prompt: str) -> object:
        return await ctx.wait_for("ok", senders="user" if prompt else None, prompt=prompt, timeout_s=60, type=object)

    @app.task
    async def buy(ctx: Context) -> list[object]:
        answers = []
        for prompt in prompts:
            answers.append(await (ctx.step("ask", ask, ctx, prompt) if in_steps else ask(ctx, prompt)))
            await ctx.sleep(10)
        return answers

    tester = AppTester(app)
    return tester, await tester.start("buy", user="ann", task_id="t")


def press_yes(tester: AppTester, task_id: str) -> None:
    """Answer the open question by its id, as channels, the chat page, front ends and MCP clients do."""
    cluster = tester._cluster
    tenant, row = cluster.find(task_id)
    [question] = cluster.owner.queries.open_questions(tenant, row.task)
    cluster.driver.apply(cluster.owner.signal, tenant, row, new_answer("ok", True, question.id))


@pytest.mark.parametrize("in_steps", [False, True])
@pytest.mark.parametrize("after_s", [65, 75], ids=["between the waits", "during the second wait"])
async def test_a_signal_that_may_be_a_late_answer_pauses_the_task(after_s: int, in_steps: bool) -> None:
    tester, task = await start_asking("Charge 10?", "Charge 900?", in_steps=in_steps)
    await tester.advance(after_s)
    await tester.signal(task, "ok")
    for _ in range(2):  # The second attempt finds the answer in the journal.
        with pytest.raises(TaskFailed, match=r"late answer.*Charge 10\?.*Charge 900\?.*own signal name"):
            await tester.result(task)
        await tester.start("buy", user="ann", task_id="t")


@pytest.mark.parametrize("prompt", ["", "Charge 10?"])
async def test_a_late_signal_answers_the_same_question_again(prompt: str) -> None:
    """Its name is then free for another question."""
    tester, task = await start_asking(prompt, prompt, "Charge 900?")
    await tester.advance(65)
    await tester.signal(task, "ok", 1)
    await tester.signal(task, "ok", 2)
    assert await tester.result(task) == [None, 1, 2]


async def test_a_button_answers_a_question_that_follows_an_unanswered_one() -> None:
    tester, task = await start_asking("Charge 10?", "Charge 900?")
    await tester.advance(75)
    press_yes(tester, task)
    assert await tester.result(task) == [None, True]


@pytest.mark.parametrize("answers_again", [False, True])
async def test_a_late_button_does_not_answer_the_next_question(answers_again: bool) -> None:
    """The first question still looks open, because its task has not run since the timeout, as in a full pool."""
    tester, task = await start_asking("Charge 10?", "Charge 900?")
    tester._cluster.clock.advance(61)
    press_yes(tester, task)
    await tester.advance(15)
    if answers_again:
        press_yes(tester, task)
    assert await tester.result(task) == [None, answers_again or None]


async def test_one_timeout_casts_no_doubt_beyond_the_next_answer() -> None:
    tester, task = await start_asking("Charge 10?", "Charge 20?", "Charge 30?")
    await tester.advance(75)
    press_yes(tester, task)
    await tester.advance(15)
    await tester.signal(task, "ok", "yes")
    assert await tester.result(task) == [None, True, "yes"]


@pytest.mark.parametrize("prompt", ["", " "])
@pytest.mark.parametrize("senders", ["user", ["token/finance", "user"]])
@pytest.mark.parametrize("selects", [False, True])
async def test_a_question_to_the_user_needs_a_prompt(selects: bool, senders: str | list[str], prompt: str) -> None:
    app = App()

    @app.task
    async def buy(ctx: Context) -> None:
        await ctx.emit("Charge 10?")
        wait = ctx.select if selects else ctx.wait_for
        await wait("ok", senders=senders, prompt=prompt)

    with pytest.raises(InvalidRequest, match="ok lets the user answer, but has no prompt"):
        await AppTester(app).run(buy, user="ann")


@pytest.mark.parametrize("prompt", ["", "Charge 10?"])
async def test_a_wait_that_was_recorded_without_a_prompt_goes_on(prompt: str) -> None:
    app = App()

    @app.task
    async def buy(ctx: Context) -> bool:
        if ctx.attempt == 1:  # It records what `wait_for` once did.
            await Adapter(ctx).approval("ok", [])
        return bool(await ctx.wait_for("ok", senders="user", prompt=prompt))

    tester = AppTester(app)
    task = await tester.start(buy, user="ann")
    await tester.signal(task, "ok", sender="user")
    assert await tester.result(task) is True
