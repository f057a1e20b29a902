"""`current_context()` gives the running attempt's context, and never another one."""

import asyncio

import pytest

from coordinator.common.model.errors import InvalidRequest
from worker_agent import App, current_context
from worker_agent.sdk.testing import AppTester


async def test_async_and_blocking_handlers_find_their_context() -> None:
    app = App()

    @app.task()
    async def concurrent() -> str:
        await asyncio.sleep(0)
        return await asyncio.to_thread(lambda: current_context().user)

    @app.task()
    def plain() -> str:
        return str(current_context().blocking.step("who", lambda: current_context().user))

    async with AppTester(app) as tester:
        runs = [tester.run(name, user=user) for name in ("concurrent", "plain") for user in ("ann", "bob")]
        assert await asyncio.gather(*runs) == ["ann", "bob", "ann", "bob"]


async def test_code_outside_an_attempt_has_no_context() -> None:
    app, ended, background = App(), asyncio.Event(), []

    async def later() -> None:
        await ended.wait()
        current_context()

    @app.task()
    async def leave() -> None:
        background.append(asyncio.create_task(later()))

    @app.batch(size=2)
    async def batch(text: list[str]) -> list[str]:
        with pytest.raises(InvalidRequest, match="outside a task"):
            current_context()
        return text

    async with AppTester(app, replay=False) as tester:
        await tester.run("leave", user="ann")
        ended.set()
        with pytest.raises(InvalidRequest, match="whose task has ended"):
            await background[0]
        await tester.run("batch", {"text": "a"}, user="ann")
