"""A tool's change to an attribute that is not recorded fails its task."""

import threading
from collections.abc import Callable

import pytest

from tests.unit.worker_agent.sdk.test_replay import crash_once, from_before_upgrade, retried, run, serve
from worker_agent import Context
from worker_agent.errors import PermanentError
from worker_agent.integrations.common.steps import Shared, run_tool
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
        cart = Cart()

        async def tool() -> None:
            change(cart)

        shared = Shared({"cart": cart}, name="deps", remedy="durable=False")
        await run_tool(ctx, "change", tool, place=1, shared=shared, turn=None, results=dict)
        if crashes:
            crash_once(ctx)
        return cart.items + cart.notes

    return serve(handler, replay=False)


@pytest.mark.parametrize(("change", "name"), [(Cart.add_item, "items"), (Cart.add_note, "_requests")])
async def test_the_first_attempt_fails(change: Callable[[Cart], None], name: str) -> None:
    with pytest.raises(PermanentError, match=rf"a tool has changed deps\.cart\.{name}"):
        await run(shop(change, crashes=False))


async def test_a_task_from_before_the_upgrade_fails_only_in_a_replay_that_lacks_a_public_change() -> None:
    assert await run(from_before_upgrade(shop(Cart.add_item, crashes=False))) == ["book"]
    assert await retried(from_before_upgrade(shop(Cart.add_note, crashes=True))) == ["gift"]
    with pytest.raises(PermanentError, match=r"a tool has changed deps\.cart\.items"):
        await retried(from_before_upgrade(shop(Cart.add_item, crashes=True)))
