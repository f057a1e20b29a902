"""A node that no longer reaches its answered `interrupt()` is paused before its first action that passes through us."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from langgraph.config import get_store
from langgraph.func import task
from langgraph.types import RetryPolicy, interrupt

from tests.integration.worker_agent.sdk.integrations.test_langgraph import answer_all, build
from worker_agent import App, Context, TaskFailed, current_context
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester


class Shop:
    """Has a node that looks an order up, perhaps asks, and refunds it, with the same kind of call for both."""

    def __init__(self) -> None:
        self.asks = True
        self.calls: list[str] = []

    def call_api(self, method: str) -> None:
        self.calls.append(method)

    def tester(self, before: Callable[[], Awaitable[Any]], action: Callable[[], Awaitable[Any]]) -> AppTester:
        async def refund(_: Any) -> None:
            await before()
            if not self.asks or interrupt("Refund?", response_schema=bool):
                await action()
                self.calls.append("went on")

        graph = durable(build(refund))
        app = App()

        @app.task
        async def turn(ctx: Context) -> None:
            async with ctx.workspace():
                await graph.ainvoke({"log": []})

        return AppTester(app)

    def actions(self, kind: str) -> tuple[Callable[[], Awaitable[Any]], Callable[[], Awaitable[Any]]]:
        """Return what the node does before its question, and after it."""
        call_task = task(self.call_api)

        async def nothing() -> None:
            pass

        async def run_program() -> None:
            async with current_context().workspace() as workspace:
                await workspace.run(["true"])

        async def open_page() -> None:
            async with current_context().browser.page():
                pass

        async def retried_subgraph() -> None:
            graph = build(lambda _: self.call_api("POST"))
            graph.nodes["node0"].retry_policy = [RetryPolicy()]
            await graph.ainvoke({"log": []})

        async def twice_after_an_error() -> None:
            with suppress(Exception):
                await get_store().aput(("refunds",), "7", {})
            await get_store().aput(("refunds",), "7", {})

        def step(method: str) -> Callable[[], Awaitable[Any]]:
            return lambda: current_context().step("call the API", self.call_api, method)

        def subtask(method: str) -> Callable[[], Awaitable[Any]]:
            return lambda: call_task(method)  # type: ignore[return-value]

        return {
            "step of the same name": (step("GET"), step("POST")),
            "task of the same name": (subtask("GET"), subtask("POST")),
            "subgraph with a retry_policy": (nothing, retried_subgraph),
            "store": (nothing, twice_after_an_error),
            "log": (nothing, lambda: current_context().state.append("refunds", 7)),
            "schedule": (nothing, lambda: current_context().schedule("refund", "turn", every_s=3_600)),
            "message": (nothing, lambda: current_context().threads.get("a").say("Refunded.")),
            "program": (nothing, run_program),
            "browser": (nothing, open_page),
        }[kind]


KINDS = ["step of the same name", "task of the same name", "subgraph with a retry_policy", "store", "log", "schedule"]


@pytest.mark.parametrize("kind", [*KINDS, "message", "program", "browser"])
async def test_no_action_follows_a_no(kind: str) -> None:
    shop = Shop()
    async with shop.tester(*shop.actions(kind)) as tester:
        task_id = await tester.start("turn", user="ann")
        shop.asks = False
        assert await answer_all(tester, task_id, lambda _: False)
        with pytest.raises(TaskFailed, match=r"without asking.*is new"):
            await tester.result(task_id)
    assert set(shop.calls) <= {"GET"}


@pytest.mark.parametrize("kind", KINDS)
async def test_a_node_may_repeat_what_it_did_before_its_question(kind: str) -> None:
    shop = Shop()
    _, action = shop.actions(kind)
    async with shop.tester(action, action) as tester:
        task_id = await tester.start("turn", user="ann")
        assert await answer_all(tester, task_id, lambda _: True)
        await tester.result(task_id)
    assert shop.calls[-1] == "went on"


async def test_a_cache_may_have_to_load_before_the_question() -> None:
    shop = Shop()
    keys = iter(["cached", "expired"])

    async def load() -> int:
        if shop.calls:
            await get_store().aput(("prices",), "7", {})
        shop.calls.append("load")
        return 1

    async def look_up() -> None:
        await current_context().cache.get_or_load(next(keys), load, ttl_s=60)

    async with shop.tester(look_up, shop.actions("log")[1]) as tester:
        task_id = await tester.start("turn", user="ann")
        assert await answer_all(tester, task_id, lambda _: True)
        await tester.result(task_id)
    assert shop.calls == ["load", "load", "went on"]
