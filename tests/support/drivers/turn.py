"""Run one handler as the task "turn" in AppTester."""

from collections.abc import Callable
from typing import Any

from worker_agent import App, Context
from worker_agent.sdk.testing import AppTester


async def approve_later(ctx: Context, _request: object) -> bool:
    await ctx.sleep(3600)
    return True


def make_tester(handler: Callable[..., Any]) -> AppTester:
    app = App()
    app.task(name="turn")(handler)
    return AppTester(app)


async def run_turn(handler: Callable[..., Any]) -> Any:
    async with make_tester(handler) as tester:
        return await tester.run("turn", user="ann")
