"""`current_context()` gives the running attempt's context, and never another one."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar

import pytest

from coordinator.common.model.errors import InvalidRequest
from worker_agent import App, BlockingContext, Step, current_context
from worker_agent.testing import AppTester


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


async def test_threads_and_jobs_get_the_context_of_the_code_that_starts_them() -> None:
    """A shared pool's thread keeps what its initializer has set, and nothing of the task that started it."""
    app, own, initialized = App(), ContextVar("own", default=""), ContextVar[str]("initialized")

    def describe() -> str:
        return f"{current_context().user} {own.get()}"

    @app.task()
    def plain(ctx: BlockingContext) -> list[str]:
        own.set(ctx.user.upper())
        seen: list[str] = []
        (thread := threading.Thread(target=lambda: seen.append(describe()), daemon=True)).start()
        thread.join()
        return [*seen, pool.submit(describe).result(), pool.submit(initialized.get).result()]

    with ThreadPoolExecutor(1, initializer=initialized.set, initargs=("pool",)) as pool:
        async with AppTester(app) as tester:
            assert await tester.run("plain", user="ann") == ["ann ANN", "ann ANN", "pool"]
            assert await tester.run("plain", user="bob") == ["bob BOB", "bob BOB", "pool"]
        assert pool.submit(own.get).result() == ""


async def test_steps_in_a_pool_belong_to_the_step_that_submits_them() -> None:
    """A retry skips the outer step, and does not give its inner result to a later call with the same arguments."""
    app, numbers = App(), iter(range(10))

    def draw(_: object = None) -> int:
        return int(current_context().blocking.step("draw", numbers.__next__))

    @app.task()
    def plain(ctx: BlockingContext) -> list[int]:
        with ThreadPoolExecutor(1) as pool:
            return [ctx.step(Step("outer", inputs=[]), lambda: pool.submit(draw).result()), pool.submit(draw).result()]

    assert await AppTester(app).run("plain") == [0, 1]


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
        with pytest.raises(InvalidRequest, match="outside a running task"):
            current_context()
        return text

    async with AppTester(app, replay=False) as tester:
        with pytest.raises(InvalidRequest, match="still running"):
            await tester.run("leave", user="ann")
        ended.set()
        with pytest.raises(InvalidRequest, match="outside a running task"):
            await background[0]
        await tester.run("batch", {"text": "a"}, user="ann")
