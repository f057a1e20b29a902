"""An app with one slot per instance. New instances crash while the file $SCALING_APP_CRASH exists."""

import os
import time

from worker_agent import App

if os.path.exists(os.environ.get("SCALING_APP_CRASH", "")):
    raise RuntimeError("broken release")

app = App()
app.pool("gpt", slots=1)


@app.task(pool="gpt")
def hold(until: str) -> int:
    """Run until a file exists, and return the worker's process id."""
    while not os.path.exists(until):
        time.sleep(0.05)
    return os.getppid()
