"""Values with many items in a shared handler process. The limit is lowered, so that a few thousand count as many."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from coordinator.fleet.tasks import json_budget
from coordinator.fleet.tasks.json_budget import JsonBudget, OverBudget
from worker_agent import App, Context
from worker_agent.common.protocol.requests import Invocation, Runtime
from worker_agent.errors import NeedsOwnProcess, Suspended
from worker_agent.handler.runner import Runner
from worker_agent.runtime.replay import calls
from worker_agent.testing import AppTester

SOME = list(range(300))
MANY = list(range(5_000))
"""Too many for a shared process."""


@pytest.fixture
def moved(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Run attempts as if their process were shared, until they ask for their own. Return the users of those tasks."""
    run, isolated, users = Runner.run, set(), []

    async def run_shared(self: Runner, invocation: Invocation, runtime: Runtime) -> Any:
        try:
            return await run(self, invocation._replace(is_shared=invocation.task_id not in isolated), runtime)
        except NeedsOwnProcess:
            isolated.add(invocation.task_id)
            users.append(invocation.user)
            raise Suspended from None

    monkeypatch.setattr(Runner, "run", run_shared)
    monkeypatch.setattr(calls, "SHARED_ITEMS_MAX", 2_000)
    return users


def make_tester(function: Callable[..., Any], replay: bool = False) -> AppTester:
    app = App()
    app.task(name="turn", serial=True)(function)

    @app.task(serial=False)
    async def child() -> list[int]:
        return MANY

    tester = AppTester(app, replay=replay)
    tester.state["ann"] |= {"some": SOME, "many": MANY, "log": [SOME] * 20, "long numbers": [10**4000] * 50}
    return tester


async def read_often(ctx: Context) -> list[Any]:
    return [await ctx.state.get("some") for _ in range(20)]


READS: dict[str, tuple[Callable[[Context], Awaitable[Any]], Any]] = {
    "value": (lambda ctx: ctx.state.get("many"), MANY),
    "long numbers": (lambda ctx: ctx.state.get("long numbers"), [10**4000] * 50),
    "log": (lambda ctx: ctx.state.tail("log", 20), [SOME] * 20),
    "small values that add up": (read_often, [SOME] * 20),
    "inside a step": (lambda ctx: ctx.step("read", ctx.state.get, "many"), MANY),
    "child result": (lambda ctx: ctx.call("child"), MANY),
    "cache": (lambda ctx: ctx.cache.get_or_load("key", lambda: MANY), MANY),
}


@pytest.mark.parametrize("source", READS)
async def test_reading_many_items_moves_the_attempt_and_keeps_finished_steps(moved: list[str], source: str) -> None:
    (read, expected), payments = READS[source], list[int]()

    async def turn(ctx: Context) -> Any:
        await ctx.step("pay", payments.append, 1)
        await ctx.emit("paid")
        try:
            return await read(ctx)
        except BaseException:
            return None  # That does not help.

    async with make_tester(turn) as tester:
        assert await tester.run("turn", user="ann") == expected
    assert (moved, payments, tester.output) == (["ann"], [1], ["paid"])


@pytest.mark.parametrize("replay", [False, True])
async def test_a_handlers_own_value_counts_only_when_it_is_read_back(moved: list[str], replay: bool) -> None:
    async def turn(ctx: Context) -> Any:
        items = await ctx.step("make", lambda: MANY)
        await ctx.state.put("key", items)
        if replay:
            await ctx.sleep(60)
        return items, await ctx.state.get("some")

    assert await make_tester(turn, replay).run("turn", user="ann") == [MANY, SOME]
    assert len(moved) == replay


async def test_pending_messages_add_up(moved: list[str]) -> None:
    async def turn(ctx: Context, items: Any) -> int:
        return len(await ctx.take_pending())

    tester = make_tester(turn)
    for _ in range(10):
        tester.send("turn", {"items": SOME}, user="ann")
    assert await tester.run("turn", {"items": []}, user="ann") == 10
    assert moved == ["ann"]


async def test_the_other_tasks_of_a_batch_stay(moved: list[str]) -> None:
    app = App()

    @app.batch(size=2, wait_s=1)
    async def batch(ctx: list[Context]) -> list[int]:
        return [len(await each.state.get("key", [])) for each in ctx]

    tester = AppTester(app)
    tester.state["ann"]["key"] = MANY
    ann, bob = await asyncio.gather(
        *(tester.run("batch", user=each) for each in ("ann", "bob")), return_exceptions=True
    )
    assert (ann, str(bob)) == (len(MANY), "its batch failed, so it runs again alone")
    assert moved == ["ann"]


@pytest.mark.parametrize("item", ["0", "[]", '""', '"\\""', '"\\\\"', "{}", "1" * 1000], ids=lambda item: item[:4])
def test_no_kind_of_item_escapes_the_count_of_a_long_text(item: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_budget, "SHORT_CHARS_MAX", 0)
    json.loads(text := f"[{','.join([item] * 2_000)}]")
    with pytest.raises(OverBudget):
        JsonBudget(1_000).spend_on_text(text)
