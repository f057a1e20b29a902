"""An app that sends its users' conversations only to Ollama."""

from worker_agent import App, Context

app = App()


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    return (await ctx.llm.reply(model="ollama:qwen3:8b")).text
