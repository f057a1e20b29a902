"""An app with one slot per instance.

New instances wait while the file $SCALING_APP_WAIT exists, and crash if $SCALING_APP_CRASH does.
"""

import os
import time

from tests.support.handlers import own_worker
from worker_agent import App, Context

while os.path.exists(os.environ.get("SCALING_APP_WAIT", "")):
    time.sleep(0.05)
if os.path.exists(os.environ.get("SCALING_APP_CRASH", "")):
    raise RuntimeError("broken release")

app = App()
app.pool("gpt", slots=1)


@app.task(pool="gpt")
def hold(until: str) -> int:
    """Run until a file exists, and return the worker's process id."""
    while not os.path.exists(until):
        time.sleep(0.05)
    return own_worker().pid


@app.task(pool="gpt")
async def nap(ctx: Context, sleep_s: float) -> None:
    await ctx.wait_for("go")
    await ctx.sleep(sleep_s)
