"""The app of test_agents.py."""

import os
import secrets

from worker_agent import App, BlockingContext, Context

app = App()


@app.task(chat=True, serial=True)
async def chat(ctx: Context, message: str) -> str:
    await ctx.state.append("history", message)
    return f"old {await ctx.state.length('history')}"


@app.task
async def crash_and_wait(ctx: Context) -> str:
    drawn = await ctx.step("draw", secrets.token_hex)
    await ctx.emit(drawn)
    await ctx.wait_for("approval")
    if ctx.attempt == 1:
        os._exit(1)
    print("approved 雪")  # noqa: T201
    return drawn


@app.task
def store(ctx: BlockingContext, data: bytes) -> bytes:
    ctx.blobs.put("copy", data)
    return data


@app.task
async def heartbeat(ctx: Context) -> None:
    await ctx.state.put("beat", True)


@app.task
async def start_heartbeat(ctx: Context) -> None:
    await ctx.schedule("heartbeat", heartbeat, every_s=2)


@app.task(attempts_max=1)
async def use_workspace(ctx: Context, line: str, runs: bool = False) -> str:
    async with ctx.workspace() as workspace:
        await workspace.write("notes\\today.txt", f"{line}\n", append=True)
        if runs:
            await workspace.run(["cmd", "/c", "ver"])
    async with ctx.workspace_path() as path:
        return (path / "notes/today.txt").read_bytes().decode()


@app.task(attempts_max=1)
async def fail(ctx: Context) -> None:
    await ctx.emit(drawn := await ctx.step("draw", secrets.token_hex))
    raise ValueError(drawn)
