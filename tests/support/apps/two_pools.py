"""An application with two pools, for the tests of what an instance may do."""

from worker_agent import App, Context

app = App()


@app.task(pool="a")
async def turn(ctx: Context) -> int:
    """Use everything that needs a grant."""
    count = await ctx.state.get("count", 0) + 1 if ctx.user else 0
    await ctx.uuid()
    await ctx.emit(count)
    await ctx.cache.set("k", count)
    await ctx.cache.get("k")
    await (await ctx.quota.reserve(5)).settle(3)
    if ctx.user:
        await ctx.state.put("count", count)
    return count


@app.task(pool="b")
async def other(ctx: Context, value: int) -> int:
    """Return its argument."""
    return value


app.pipeline("both", turn, other)
