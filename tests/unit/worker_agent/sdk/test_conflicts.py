"""Two tasks of one user, or two branches of one task, update the same key or file outside a transaction."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from coordinator.common.config.settings import ClusterConfig
from worker_agent import Adapter, App, Context
from worker_agent.errors import StaleRead
from worker_agent.testing import AppTester

effects: list[object] = []
NO_WARNING = pytest.mark.filterwarnings("error")


@pytest.fixture(autouse=True)
def no_effects_yet() -> None:
    effects.clear()


async def send(what: object) -> None:
    effects.append(what)
    await asyncio.sleep(0.01)


async def run_twice(handler: Callable[..., Awaitable[None]]) -> tuple[dict[str, Any], list[BaseException]]:
    """Run a handler twice at once, and return the user's state and the errors."""
    app = App()
    app.task(handler)
    async with AppTester(app) as tester:
        runs = [tester.run(handler.__name__, user="ann") for _ in range(2)]
        outcomes = await asyncio.gather(*runs, return_exceptions=True)
    return tester.state["ann"], [each for each in outcomes if each]


@NO_WARNING
async def test_each_invoice_number_is_sent_once() -> None:
    async def invoice(ctx: Context) -> None:
        number = await ctx.state.get("number", 0) + 1
        await ctx.now()  # It stores the read, and is no action.
        await ctx.state.put("number", number)
        await ctx.step("send", send, number)

    assert await run_twice(invoice) == ({"number": 2}, [])
    assert effects == [1, 2]


@NO_WARNING
async def test_a_welcome_goes_out_once() -> None:
    async def welcome(ctx: Context) -> None:
        if not await ctx.state.get("is_welcomed"):
            await ctx.state.put("is_welcomed", True)
            await ctx.step("send", send, "welcome")

    assert await run_twice(welcome) == ({"is_welcomed": True}, [])
    assert effects == ["welcome"]


class Account:
    def __init__(self, balance: int) -> None:
        self.balance = balance

    async def deposit(self) -> int:
        await send("deposit")
        return self.balance + 1


async def read_balance(ctx: Context) -> int:
    return await Account(await ctx.state.get("balance", 0)).deposit()


async def through_object(ctx: Context) -> None:
    account = Account(await ctx.state.get("balance", 0))
    await ctx.state.put("balance", await ctx.step("deposit", account.deposit))


async def through_step(ctx: Context) -> None:
    await ctx.state.put("balance", await ctx.step("deposit", read_balance, ctx))


async def read_again_after_step(ctx: Context) -> None:
    balance = await ctx.step("deposit", read_balance, ctx)
    await ctx.state.get("balance")
    await ctx.state.put("balance", balance)


@pytest.mark.parametrize("handler", [through_object, through_step, read_again_after_step])
async def test_a_write_after_an_action_warns_and_fails_beside_a_rival(handler: Callable[..., Awaitable[None]]) -> None:
    with pytest.warns(RuntimeWarning, match="state key 'balance'.*step 'deposit'.*ctx.transaction"):
        state, [error] = await run_twice(handler)
    assert isinstance(error, StaleRead)
    assert "'balance'" in str(error)
    assert "ctx.transaction" in str(error)
    assert state == {"balance": 1}
    assert effects == ["deposit", "deposit"]


@NO_WARNING
async def test_a_new_read_after_a_commit_replaces_the_old_one() -> None:
    async def count(ctx: Context) -> None:
        await ctx.step("send", send, await ctx.state.get("count", 0))
        await ctx.commit()
        await ctx.state.put("count", await ctx.state.get("count", 0) + 1)

    assert await run_twice(count) == ({"count": 2}, [])
    assert effects == [0, 0]


async def test_a_branch_cannot_overwrite_the_update_of_another() -> None:
    app = App()

    async def add(ctx: Context, name: str) -> None:
        names = await ctx.state.get("names", [])
        await ctx.step("send", send, name)
        await ctx.state.put("names", [*names, name])

    @app.task
    async def both(ctx: Context) -> None:
        await asyncio.gather(add(ctx, "a"), add(ctx, "b"), return_exceptions=True)

    with pytest.raises(StaleRead, match=r"'names'.*asyncio task"):
        await AppTester(app).run(both, user="ann")


async def pay() -> None:
    effects.append("started")
    await asyncio.sleep(0.05)
    effects.append("paid")


async def test_a_refused_commit_lets_a_running_step_finish_once() -> None:
    async def buy(ctx: Context) -> None:
        await ctx.state.put("orders", await ctx.state.get("orders", 0) + 1)
        payment = asyncio.create_task(ctx.step("pay", pay))
        await asyncio.sleep(0)
        await ctx.commit()
        await payment

    state, [error] = await run_twice(buy)
    assert isinstance(error, StaleRead)
    assert state == {"orders": 1}
    assert effects == ["started", "started", "paid", "paid"]


async def test_no_step_starts_while_a_commit_may_still_be_refused() -> None:
    async def buy(ctx: Context) -> None:
        await ctx.state.put("orders", await ctx.state.get("orders", 0) + 1)
        payment = asyncio.create_task(ctx.step("pay", pay))
        await ctx.commit()
        await payment

    assert await run_twice(buy) == ({"orders": 2}, [])
    assert sorted(map(str, effects)) == ["paid", "paid", "started", "started"]


async def test_a_later_failure_keeps_what_was_committed_before_an_action() -> None:
    app = App()

    @app.task
    async def invoice(ctx: Context) -> None:
        await ctx.state.put("number", await ctx.state.get("number", 0) + 1)
        await ctx.step("send", int, "no number")

    tester = AppTester(app)
    for _ in range(2):
        with pytest.raises(ValueError, match="no number"):
            await tester.run(invoice, user="ann", task_id="t")
        assert tester.state["ann"] == {"number": 1}


async def test_a_turn_that_updates_keys_still_restarts_with_a_newer_message() -> None:
    app = App()
    is_answering = asyncio.Event()

    async def answer() -> None:
        if not is_answering.is_set():
            is_answering.set()
            await asyncio.Event().wait()

    @app.task(serial=True, on_busy="interrupt")
    async def chat(ctx: Context, message: str) -> str:
        await ctx.state.put("turns", await ctx.state.get("turns", 0) + 1)
        text = message + "".join(each.arguments["message"] for each in await ctx.take_pending())
        await ctx.state.put("heard", await ctx.state.get("heard", "") + text)
        await Adapter(ctx).step("answer", text, answer, role="model")
        return text

    async with AppTester(app) as tester:
        first = tester.send(chat, {"message": "a"}, user="ann")
        await is_answering.wait()
        tester.send(chat, {"message": "b"}, user="ann")
        assert await tester.result(first) == "ab"
    assert tester.state["ann"] == {"turns": 1, "heard": "ab"}


async def test_commits_before_actions_are_not_held_to_the_journal_limit_of_a_waiting_task() -> None:
    app = App()
    config = ClusterConfig()

    @app.task
    async def collect(ctx: Context) -> None:
        for _ in range(4):
            await ctx.state.put("pages", await ctx.state.get("pages", 0) + 1)
            await ctx.step("fetch", str.zfill, "", 200_000)

    tester = AppTester(app, replace(config, tasks=replace(config.tasks, history_bytes_max=1 << 20)))
    await tester.run(collect, user="ann")
    assert tester.state["ann"] == {"pages": 4}


async def read_file(ctx: Context, name: str) -> str:
    await send("read")
    async with ctx.workspace_path() as path:
        return (path / name).read_text() if (path / name).exists() else ""


@pytest.mark.parametrize("names", [("a", "b"), ("a", "a")])
async def test_each_file_is_a_key(names: tuple[str, str]) -> None:
    app = App()
    both_open = asyncio.Barrier(2)

    @app.task
    async def extend(ctx: Context, name: str) -> None:
        async with ctx.workspace_path() as path:
            await ctx.step("meet", both_open.wait)
            (path / name).write_text(await ctx.step("read", read_file, ctx, name) + "x")

    app.task(read_file)
    async with AppTester(app) as tester:
        runs = [tester.run(extend, {"name": name}, user="ann") for name in names]
        errors = [each for each in await asyncio.gather(*runs, return_exceptions=True) if each]
        assert [await tester.run("read_file", {"name": name}, user="ann") for name in names] == ["x", "x"]
    assert [str(each)[:20] for each in errors] == (["file 'a' has changed"] if names == ("a", "a") else [])


async def test_a_branch_cannot_overwrite_the_file_of_another() -> None:
    app = App()

    async def extend(ctx: Context) -> None:
        text = await read_file(ctx, "notes")
        async with ctx.workspace_path() as path:
            (path / "notes").write_text(f"{text} {len(list(path.iterdir()))}")

    @app.task
    async def both(ctx: Context) -> None:
        await asyncio.gather(extend(ctx), extend(ctx))

    async with AppTester(app) as tester:
        with pytest.raises(StaleRead, match=r"file 'notes'.*asyncio task"):
            await tester.run(both, user="ann")
