"""The turn as a virtual object of Restate. It runs in its own environment."""

import restate

from tools.benchmarks.turn.work import call_tool

agent = restate.VirtualObject("agent")


async def turn(ctx: restate.ObjectContext, arguments: dict[str, int]) -> int:
    """Run the steps, and count the user's turns."""
    turns: int = await ctx.get("turns") or 0
    for index in range(arguments["steps"]):
        await ctx.run_typed("tool", call_tool, index=index)
    ctx.set("turns", turns + 1)
    return turns + 1


agent.handler()(turn)
app = restate.app([agent])
