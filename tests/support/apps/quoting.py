"""An app that puts a text into every string that it controls at run time."""

from worker_agent import App, Context, Outage, PermanentError, UserFacingError
from worker_agent.errors import NonDeterministic

MARKER = "HushMarker"

app = App()


@app.health_check
def database() -> bool:
    raise ConnectionError(MARKER)


@app.task(pool="outage")
async def outage(ctx: Context) -> None:
    raise Outage(f"{MARKER}: the model endpoint at {MARKER} returned HTTP 503; check {MARKER}")


@app.task(pool="raising", attempts_max=1)
async def raising(ctx: Context) -> None:
    ctx.log.error(MARKER)
    await ctx.emit(MARKER)
    await ctx.step(MARKER, lambda: MARKER)
    error = PermanentError(MARKER)
    error.add_note(MARKER)
    raise error


@app.task(pool="refusing")
async def refusing(ctx: Context) -> None:
    raise UserFacingError(f"{MARKER}: no", code=MARKER)


@app.task(pool="renaming")
async def renaming(ctx: Context) -> None:
    """Its retry does not match its journal."""
    await ctx.step(f"{MARKER}-{min(ctx.attempt, 2)}", lambda: MARKER)
    if ctx.attempt == 1:
        raise Outage(MARKER)


@app.task(pool="pausing")
async def pausing(ctx: Context) -> None:
    raise NonDeterministic(MARKER, detail=MARKER)


@app.task
async def waiting(ctx: Context) -> None:
    await ctx.wait_for(MARKER, senders="user", prompt=MARKER)


@app.task
async def delegating(ctx: Context) -> None:
    await ctx.call(outage)


@app.task
async def succeeding(ctx: Context) -> str:
    await ctx.state.put(MARKER, MARKER)
    await ctx.threads.get(MARKER).say(MARKER)
    await ctx.schedule(MARKER, "raising", every_s=1)
    return MARKER
