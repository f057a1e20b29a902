"""The agent on the virtual machine."""

from worker_agent import App, Context

app = App()


@app.task
async def chat(message: str) -> str:
    return f"re {message}"


@app.task(serial=True)
async def append(ctx: Context, number: int) -> None:
    await ctx.state.append("numbers", number)


@app.task(serial=True)
async def numbers(ctx: Context) -> list[int]:
    page = await ctx.state.page("numbers", limit=1000)
    return list(page.values)


@app.task(serial=True, timeout_s=900)
async def shell(ctx: Context, command: str) -> str:
    async with ctx.workspace() as workspace:
        result = await ctx.step("shell", workspace.run, ["bash", "-c", command], timeout_s=600)
        return f"{result.stdout}{result.stderr}exit status {result.exit_status}"


@app.task(timeout_s=900)
def hog(megabytes: int) -> int:
    kept = [b"x" * (1 << 20) for _ in range(megabytes)]
    return len(kept)
