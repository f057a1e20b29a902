"""An app that reports what its handler process imports."""

import sys

from worker_agent import App, Context

TOOLS = [{"type": "function", "function": {"name": "ping"}}]

app = App()


@app.task
async def modules() -> list[str]:
    return list(sys.modules)


@app.task
async def imported_by_call(ctx: Context, model: str) -> list[str]:
    before = set(sys.modules)
    await ctx.llm.chat("hi", model=model, tools=TOOLS, stream=True)
    return sorted(sys.modules.keys() - before)
