"""In production, a tool's unrecorded change to a public attribute fails the replay that lacks it, and nothing else."""

import threading
from collections.abc import Callable
from dataclasses import replace

import pytest

from tests.unit.worker_agent.sdk.test_replay import crash_once, retried, run, serve
from worker_agent import Context
from worker_agent.errors import PermanentError
from worker_agent.integrations.common.steps import Shared, run_tool
from worker_agent.sdk.internals import Internals
from worker_agent.testing import AppTester


class Cart:
    notes: list[str]

    def __init__(self) -> None:
        self.notes = []
        self.items: list[str] = []
        self.connection: object = None
        self.lock = threading.Lock()
        self._requests = 0
        self._cache: dict[str, int] = {}

    def add_item(self) -> None:
        self.items.append("book")

    def add_note(self) -> None:
        with self.lock:
            self.connection = threading.Lock()
            self._requests += 1
            self._cache["book"] = 10
        self.notes.append("gift")


def shop(change: Callable[[Cart], None], *, crashes: bool) -> AppTester:
    async def handler(ctx: Context) -> list[str]:
        resources = Internals(ctx).resources
        resources.settings = replace(resources.settings, is_development=False)
        cart = Cart()

        async def tool() -> None:
            change(cart)

        shared = Shared({"cart": cart}, name="deps", remedy="durable=False")
        await run_tool(ctx, "change", tool, place=1, shared=shared, turn=None, results=dict)
        if crashes:
            crash_once(ctx)
        return cart.items + cart.notes

    return serve(handler, replay=False)


async def test_a_replay_that_lacks_a_change_fails() -> None:
    with pytest.raises(PermanentError, match=r"a tool has changed deps\.cart\.items"):
        await retried(shop(Cart.add_item, crashes=True))


async def test_a_task_without_a_replay_succeeds() -> None:
    assert await run(shop(Cart.add_item, crashes=False)) == ["book"]


async def test_a_clients_counter_cache_and_connection_do_not_fail_a_replay() -> None:
    assert await retried(shop(Cart.add_note, crashes=True)) == ["gift"]
