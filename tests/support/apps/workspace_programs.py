"""Tasks that run shell scripts in the user's workspace."""

import asyncio
import os
import subprocess
from pathlib import Path

from worker_agent import App, BlockingContext, Context

app = App()


@app.task(attempts_max=1)
async def shell(ctx: Context, script: str) -> str:
    async with ctx.workspace():
        process = await asyncio.create_subprocess_shell(
            script, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
        )
        return (await process.communicate())[0].decode()


@app.task(attempts_max=1)
def every_starter(ctx: BlockingContext) -> dict[str, str]:
    """Return the environment that each way of starting a program gives it."""
    with ctx.workspace() as path:
        subprocess.run("env > run", shell=True, check=True, preexec_fn=os.setpgrp)
        subprocess.run("env > copy", shell=True, check=True, env={**os.environ, "CHOSEN": "yes"}, process_group=0)
        os.system("env > system")
        os.spawnlp(os.P_WAIT, "sh", "sh", "-c", "env > fork")
        return {file.name: file.read_text().replace(str(path), "WORKSPACE") for file in path.iterdir()}


@app.task(attempts_max=1)
async def hold(ctx: Context, script: str) -> None:
    """Run a script, emit this process's id and the workspace's path, and wait for the signal `go`."""
    async with ctx.workspace() as path:
        await asyncio.to_thread(subprocess.run, script, shell=True, check=True)
        await ctx.emit(f"{os.getpid()} {path}")
        await ctx.wait_for("go")


@app.task(attempts_max=1)
async def follow_link(ctx: Context) -> str:
    async with ctx.workspace() as path:
        await asyncio.to_thread(subprocess.run, ["ln", "-s", "/etc/passwd", "link"], check=True)
        return await asyncio.to_thread(Path(path, "link").read_text)
