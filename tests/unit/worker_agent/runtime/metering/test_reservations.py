"""A reservation that its caller no longer wants."""

import asyncio

from worker_agent import App, Context
from worker_agent.testing import AppTester


async def test_a_cancelled_reservation_is_not_charged() -> None:
    """The caller is cancelled at each point between its request and the reply. Only the last one gets its tokens."""
    app = App()

    @app.task
    async def reserve_impatiently(ctx: Context, iterations: int) -> bool:
        async def reserve() -> None:
            await ctx.quota.reserve(70)

        reserving = asyncio.create_task(reserve())
        for _ in range(iterations):
            await asyncio.sleep(0)
        reserving.cancel()
        await asyncio.wait([reserving])
        await ctx.step("go on", int)  # The attempt lasts until the reply has come, as with further work.
        return not reserving.cancelled()

    tester = AppTester(app, replay=False)
    iterations = 0
    while not await tester.run("reserve_impatiently", {"iterations": iterations}, user="ann"):
        assert tester.tokens_used["ann"] == 0
        iterations += 1
    assert iterations > 1
    assert tester.tokens_used["ann"] == 70
