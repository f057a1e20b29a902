"""Handlers that use a secret without returning it."""

import hashlib

from worker_agent import App, Context, Step

app = App()


@app.task(attempts_max=1)
async def digest(ctx: Context, name: str = "mail", fails: bool = False) -> str | None:
    """Return the secret's SHA-256. A failure makes the executor record the attempt's reads."""

    async def read() -> str | None:
        value = await ctx.secrets.get(name)
        return value and hashlib.sha256(value.encode()).hexdigest()

    found = await ctx.step(Step("read", inputs=[name]), read)
    if fails:
        raise RuntimeError("after the read")
    return found
