"""The handler of `tools/bench workspace`."""

import os
from contextlib import AsyncExitStack
from pathlib import Path

from worker_agent import App, BlockingContext, Context, Step

FILES_PER_DIRECTORY = 100

app = App()


@app.task
def bare() -> None:
    """Do nothing, for comparison."""


@app.task
def turn(ctx: BlockingContext, files: int = 0, file_bytes: int = 0) -> None:
    """Open the workspace, and give its first files new content that does not compress."""
    with ctx.workspace_path() as path:
        for number in range(files):
            (directory := path / str(number // FILES_PER_DIRECTORY)).mkdir(exist_ok=True)
            (directory / str(number)).write_bytes(os.urandom(file_bytes))


@app.task
async def steps(ctx: Context, count: int, is_open: bool, files: int) -> None:
    """Run steps that each give some files new content, in the open workspace or without it."""

    async def change() -> None:
        for each in paths:
            each.write_bytes(os.urandom(100))

    paths: list[Path] = []
    async with AsyncExitStack() as stack:
        if is_open:
            root = await stack.enter_async_context(ctx.workspace_path())
            paths = [root / f"step{number}" for number in range(files)]
        for _ in range(count):
            await ctx.step(Step("change", inputs=[]), change)


@app.task
async def programs(ctx: Context, count: int) -> None:
    """Run programs in one sandbox. Without any, no sandbox starts."""
    async with ctx.workspace() as workspace:
        for _ in range(count):
            await workspace.run(["true"])
