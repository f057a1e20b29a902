"""An app whose turns schedule tasks and submit reminders."""

import asyncio
from typing import Any

from coordinator.common.model.errors import CoordinatorError
from worker_agent import App, BlockingContext, Context, PermanentError

app = App()


@app.task(serial=True)
async def tick(ctx: Context, label: str = "tick") -> int:
    count: int = await ctx.state.get(label, 0) + 1
    await ctx.state.put(label, count)
    return count


@app.task(pool="other")
async def hold(ctx: Context) -> None:
    await asyncio.sleep(300)


@app.task
async def broken() -> None:
    raise PermanentError("it is broken")


@app.task(cross_user=True)
async def remind(ctx: Context, delay_s: float, fails: bool = False, user: str | None = None) -> str:
    task_id = await ctx.submit("tick", {"label": "reminder"}, delay_s=delay_s, user=user)
    await ctx.emit(task_id)
    if fails:
        await ctx.schedule("never", tick, every_s=1)
        raise PermanentError("the turn failed")
    return task_id


@app.task
def plan(ctx: BlockingContext, names: list[str], task: str = "tick", options: dict[str, Any] | None = None) -> str:
    """Return the name of the first error."""
    try:
        for name in names:
            ctx.schedule(name, task, **options) if options else ctx.unschedule(name)
    except CoordinatorError as error:
        return type(error).__name__
    return ""
