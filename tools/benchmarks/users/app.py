"""The app that our workers run in `tools/bench users`. It has the default settings."""

from worker_agent import App, Context

THREAD = "main"
SCHEDULE = "morning"
YEAR_S = 365 * 86_400
"""The benchmark moves the schedules when it wants them to be due."""

app = App()


@app.task
async def sign_up(ctx: Context) -> None:
    """Give the user a thread and a schedule, and stay as the user's waiting task."""
    await ctx.threads.get(THREAD).say("Welcome.")
    await ctx.schedule(SCHEDULE, greet, every_s=YEAR_S)
    await ctx.wait_for("go")


@app.task
async def greet(ctx: Context) -> None:
    """Speak first, as the README's assistant does."""
    await ctx.threads.get(THREAD).say("Good morning. What is on today?")


@app.task(serial="thread")
async def chat(message: str) -> str:
    """Answer at once, so that a turn's time is all ours."""
    return message
