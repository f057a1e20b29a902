"""The README's agent, with a plain model for a chat client's side requests."""

from worker_agent import App, Context

app = App()
app.plain_model()


@app.task(serial="thread", chat=True)
async def ask(ctx: Context, message: str) -> str:
    return (await ctx.llm.reply()).text


@app.task
async def research(ctx: Context, question: str) -> str:
    return (await ctx.llm.chat(question)).text


@app.task(serial="thread", chat=True)
async def delegate(ctx: Context, message: str) -> str:
    return await ctx.call(research, {"question": message})


@app.task(serial="thread", chat=True)
async def buy(ctx: Context, message: str) -> str:
    await ctx.emit("Let me ask. ")
    answer = await ctx.wait_for("ok", senders="user", prompt=f"Buy {message}?")
    return f"Let me ask. Bought {message}: {answer}"


@app.task(serial=True, chat=True)
async def buy_in_order(ctx: Context, message: str) -> str:
    return await buy(ctx, message)
