"""Background tasks, such as summaries, in a tester whose clock stands still."""

from worker_agent import App, Context
from worker_agent.testing import AppTester


async def test_no_rate_holds_them_back() -> None:
    app = App()

    @app.task(priority="P6")
    async def tidy(ctx: Context) -> None:
        await ctx.state.append("runs", 1)

    async with AppTester(app) as tester:
        for _ in range(20):
            await tester.start("tidy", user="ann")
        assert len(tester.state["ann"]["runs"]) == 20
