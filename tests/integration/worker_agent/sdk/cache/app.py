"""An app that exposes ctx.cache."""

import os
from typing import Any

from worker_agent import App, BlockingContext, Context

app = App()


@app.task(pool="first")
async def first(ctx: Context, method: str, arguments: list[Any], private: bool = False) -> Any:
    return await getattr(ctx.cache.private if private else ctx.cache, method)(*arguments)


@app.task(pool="second")
def second(ctx: BlockingContext, key: str, loaded: Any) -> Any:
    assert "CLUSTER__CACHE__REDIS_URL" not in os.environ
    return ctx.cache.get_or_load(key, lambda: loaded)
