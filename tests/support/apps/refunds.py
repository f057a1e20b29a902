"""Tasks that count how often they have paid."""

from worker_agent import App, Context

app = App()


@app.task
async def refund(ctx: Context, order: int, note: str = "") -> str:
    count = await ctx.state.get("refunds", 0) + 1
    await ctx.state.put("refunds", count)
    await ctx.emit("Paying")
    return f"refund {count} is of order {order}"


@app.task(serial="thread", chat=True)
async def chat(ctx: Context, message: str) -> str:
    return f"You said {message}"


@app.task
async def approve(ctx: Context) -> bool:
    return bool(await ctx.wait_for("pay"))
