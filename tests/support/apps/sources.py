"""Handlers for messages that arrive through a broker."""

from worker_agent import App, Context

app = App()


@app.task(serial=True)
async def chat(ctx: Context, message: str) -> None:
    await ctx.state.put("history", [*await ctx.state.get("history", []), message])


@app.task(priority="P0")
async def note(text: str = "") -> None:
    pass


@app.task(pool="small")
async def scarce() -> None:
    pass


@app.task
async def private() -> None:
    pass
