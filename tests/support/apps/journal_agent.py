"""An agent that records its progress in a file, so that a test can check it independently of the cluster."""

import asyncio
import os
import secrets

from worker_agent import App, Context, Step

app = App()


def record(journal: str, message: str, event: str, value: str) -> str:
    with open(journal, "a") as file:
        file.write(f"{message} {event} {value}\n")
    return value


@app.task(serial=True, attempts_max=20)
async def append(ctx: Context, journal: str, message: str, gate: str = "") -> str:
    """Run a step, wait until the file `gate` exists, and add the message to the user's history."""
    value = await ctx.step(
        Step("draw", inputs=[message]), lambda: record(journal, message, "ran", secrets.token_hex(8))
    )
    record(journal, message, "completed", value)
    while gate and not await asyncio.to_thread(os.path.exists, gate):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await ctx.state.put("history", [*await ctx.state.get("history", []), message])
    return value
