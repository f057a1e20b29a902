"""Tasks that use up a small server's disk and memory."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time

from worker_agent import App, Context

app = App()

BIND_SOCKET = """
import os, socket
socket.socket(socket.AF_UNIX).bind(os.path.join(os.environ["TMPDIR"], "s" * 45))
"""


@app.task(serial=True)
async def shell(ctx: Context, command: str) -> str:
    async with ctx.workspace() as workspace:
        result = await ctx.step("shell", workspace.run, ["bash", "-c", command])
        return f"[{result.exit_status}] {result.stdout}{result.stderr}".strip()


@app.task(serial=True, pool="apart")
async def shell_apart(ctx: Context, command: str) -> None:
    async with ctx.workspace() as workspace:
        await workspace.run(["bash", "-c", command])


app.pool("apart", processes=1)


@app.task
def temporary_directory(ctx: Context) -> str:
    with tempfile.NamedTemporaryFile() as file:
        return os.path.dirname(os.path.realpath(file.name))


@app.task
def use_sockets(ctx: Context) -> None:
    with multiprocessing.get_context("spawn").Manager() as manager:
        manager.dict()
    subprocess.run([sys.executable, "-c", BIND_SOCKET], check=True)


@app.task
def hog(ctx: Context, size_mb: int, hold_s: float = 0) -> int:
    kept = [b"x" * (1 << 20) for _ in range(size_mb)]
    time.sleep(hold_s)
    return len(kept)


@app.task
async def hog_before_step(ctx: Context, size_mb: int, hold_s: float) -> int:
    kept = await asyncio.to_thread(lambda: b"x" * (size_mb << 20))
    await asyncio.sleep(hold_s)
    return await ctx.step("count", int, len(kept) >> 20)
