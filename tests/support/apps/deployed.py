"""The example agent, with tasks that show what a deployment lets handlers and programs do. Needs no other test code."""

import ctypes
from pathlib import Path

from worker_agent import Context
from worker_agent.examples.agent import app

LANDLOCK_CREATE_RULESET = 444


@app.task(priority="P0")
async def urgent(ctx: Context) -> int:
    await ctx.cache.set("answer", 42)
    return int(await ctx.cache.get("answer"))


@app.task()
async def shell(ctx: Context, script: str) -> tuple[int, str]:
    async with ctx.workspace() as workspace:
        result = await workspace.run(["sh", "-ec", script], timeout_s=60)
    return result.exit_status, result.stdout + result.stderr


@app.task()
def read_in_handler(ctx: Context, paths: list[str]) -> tuple[int, list[str]]:
    """Return the version of Landlock, and the paths that the handler can read."""
    readable = []
    for path in paths:
        try:
            readable += [path] if Path(path).read_bytes() else []
        except OSError:
            continue
    return ctypes.CDLL(None).syscall(LANDLOCK_CREATE_RULESET, None, 0, 1), readable
