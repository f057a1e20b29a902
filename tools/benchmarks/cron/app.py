"""The app whose task the jobs of `tools/bench cron` submit."""

import time

from worker_agent import App, Context

app = App()


@app.task
async def tick(ctx: Context, sink: str) -> None:
    """Append the task's id and start time to the sink."""
    start_ns = time.time_ns()
    with open(sink, "a", encoding="ascii") as file:  # noqa: ASYNC230  # A thread would cost more than the write.
        file.write(f"{ctx.task_id} {start_ns}\n")
