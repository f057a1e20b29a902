"""An application that produces known load, for the metrics tests."""

import asyncio
import gc
import sys

from worker_agent import App, Context
from worker_agent.base.metrics import record

app = App()


@app.task(pool="gpt", priority="P4")
async def ask(ctx: Context) -> None:
    record("gpt_tokens_per_min", 500)
    record("gpt_response_time", 6_000)
    record("gpt_latency", 6_000)
    gc.collect()


@app.task(pool="tools")
async def burn(ctx: Context) -> None:
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", "held = b'x' * (200 << 20)\nwhile True: pass")
    try:
        await child.wait()
    finally:
        child.kill()
