"""Tasks that keep files in a workspace."""

import asyncio
import hashlib
import os
from collections.abc import Callable
from pathlib import Path

from worker_agent import App, BlockingContext, Context

app = App()


def add_line(path: Path, line: str) -> None:
    with path.open("a") as file:
        file.write(line + "\n")


@app.task
def add(ctx: BlockingContext, line: str = "") -> list[str]:
    with ctx.workspace_path() as path:
        if line:
            add_line(path / "log", line)
        return (path / "log").read_text().split() if (path / "log").exists() else []


@app.task
def noise(ctx: BlockingContext, size_bytes: int | None = None) -> tuple[str, str]:
    """Replace a file if a size is given. Return its hash, and the directory of the process's copies."""
    with ctx.workspace_path() as path:
        if size_bytes is not None:
            (path / "noise").write_bytes(os.urandom(size_bytes))
        return hashlib.sha256((path / "noise").read_bytes()).hexdigest(), str(path.parents[1])


@app.task
async def interrupted(ctx: Context) -> None:
    async with ctx.workspace_path() as path:
        await ctx.step("add", add_attempt, path / "log", lambda: ctx.attempt)
        await ctx.emit(os.getpid())
        if ctx.attempt == 1:
            await asyncio.Event().wait()


def add_attempt(path: Path, attempt: Callable[[], int]) -> None:
    add_line(path, f"attempt{attempt()}")
