"""The app that our workers run in `tools/bench turn`."""

from tools.benchmarks.turn.work import CLIENTS, IS_SLOW, SLOW_USERS, TAIL_MESSAGES, call_tool
from worker_agent import App, Context

app = App()
app.pool("default", slots=SLOW_USERS // 2 if IS_SLOW else CLIENTS)


@app.task(serial=True)
async def turn(ctx: Context, steps: int) -> int:
    """Run the steps, and count the user's turns."""
    turns: int = await ctx.state.get("turns", 0)
    for index in range(steps):
        await ctx.step("tool", call_tool, index)
    await ctx.state.put("turns", turns + 1)
    return turns + 1


@app.task(serial=True)
async def chat(ctx: Context) -> int:
    """Read the last messages, add one, and return how many there were."""
    history = await ctx.state.tail("history", TAIL_MESSAGES)
    await ctx.state.append("history", history[-1])
    return await ctx.state.length("history") - 1


@app.task
async def bare() -> None:
    """Use neither steps nor state."""


@app.task
async def receive(recording: bytes) -> int:
    """Take a large argument."""
    return len(recording)
