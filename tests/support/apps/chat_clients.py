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
