"""The wait as an awakeable of Restate, which needs no second handler to resolve. It runs in its own environment."""

import time
from datetime import timedelta

import restate

# Suspend after as long as we do, instead of after a minute.
agent = restate.VirtualObject("agent", inactivity_timeout=timedelta(seconds=5))


async def wait(ctx: restate.ObjectContext) -> list[float]:
    """Wait for a signal. Return when this run of the handler began and when it continued, in Unix seconds."""
    begun_s = time.time()
    name, signal = ctx.awakeable()
    ctx.set("awakeable", name)
    await signal
    return [begun_s, time.time()]


async def awakeable(ctx: restate.ObjectSharedContext) -> str:
    """Return the id that the signal goes to, or "" if the wait has not begun."""
    return await ctx.get("awakeable") or ""


agent.handler()(wait)
agent.handler(kind="shared")(awakeable)
app = restate.app([agent])
