"""The gateway's app, with a P0 task. That takes a handler process of its own."""

from tests.support.apps.gateway import app
from worker_agent import Context


@app.task(priority="P0")
async def urgent(ctx: Context) -> str:
    return "at once"


@app.task(chat=True)
async def talk(ctx: Context, message: str) -> str:
    return message
