"""Tasks that give their caller a shell, as a model's tool would."""

import asyncio
import os
import subprocess

from worker_agent import App, BlockingContext, Context, RunResult, Workspace, current_context
from worker_agent.common.protocol.requests import StartSandbox
from worker_agent.sdk.internals import Internals

app = App()


@app.task
async def shell(ctx: Context, script: str, hosts: list[str] | None = None) -> RunResult:
    async with ctx.workspace(hosts=hosts) as workspace:
        return await workspace.run(["bash", "-c", script])


@app.task
def hold(ctx: BlockingContext, script: str) -> str:
    """Emit the script's first line and this process's id, and wait for the script. A retry ends at once."""
    with ctx.workspace() as workspace:
        if ctx.attempt > 1:
            return "retried"
        process = workspace.spawn(["bash", "-c", script])
        ctx.emit([process.readline().decode(), os.getpid()])
        return str(process.wait())


@app.task
def with_model(ctx: BlockingContext, script: str) -> RunResult:
    with ctx.workspace(hosts=[]) as workspace, ctx.llm.proxy(workspace) as proxy:
        return workspace.run(["bash", "-c", script], env=proxy.environment)


async def add_attempt(workspace: Workspace) -> RunResult:
    return await workspace.run(["sh", "-c", f"echo attempt{current_context().attempt} >> log; cat log"])


@app.task
async def interrupted(ctx: Context) -> list[str]:
    """Run a program in a step, and wait to be killed in the first attempt."""
    async with ctx.workspace() as workspace:
        result = await ctx.step("add", add_attempt, workspace)
        await ctx.emit(os.getpid())
        if ctx.attempt == 1:
            await asyncio.Event().wait()
        return [result.stdout, (await workspace.read("log")).decode()]


@app.task
async def mount(ctx: Context, path: str) -> None:
    await Internals(ctx).runtime.call(StartSandbox(path, 1, 1))


@app.task
def outside(command: list[str]) -> str:
    return subprocess.check_output(command, text=True)


@app.task
async def store(ctx: Context) -> None:
    while True:
        await ctx.blobs.put("noise", os.urandom(200_000))
        await asyncio.sleep(0.1)
