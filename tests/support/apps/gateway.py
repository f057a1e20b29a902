"""The app behind the gateway and proxy tests."""

import asyncio

from pydantic import BaseModel

from worker_agent import App, Context

app = App()


class Tree(BaseModel):
    children: list[Tree] = []


class Address(BaseModel):
    city: str | None = None
    street: str | None = None


@app.task
async def refund(ctx: Context, senders: list[str] | None = None) -> list[bool | None]:
    """Ask staff three times."""
    return [await ctx.wait_for("ok", senders=senders, prompt=f"Refund {cents}?") for cents in (1, 2, 3)]


@app.task(serial=True)
async def chat(ctx: Context, message: str) -> int:
    """Echo the words, and return the number of messages from this user."""
    for word in message.split():
        await ctx.emit(word)
    if message == "slowly":
        await asyncio.sleep(0.2)
    count: int = await ctx.state.get("count", 0) + 1
    await ctx.state.put("count", count)
    return count


@app.task
async def sleep(ctx: Context, seconds: float) -> None:
    await ctx.emit("sleeping")
    await asyncio.sleep(seconds)


@app.task
async def width(ctx: Context, tree: Tree) -> int:
    return len(tree.children)


@app.task
async def invert(ctx: Context, number: int) -> float:
    return 1 / number


app.pipeline("share", width, invert)


@app.task
async def locate(city: str) -> Address:
    return Address(city=city)


@app.task
async def move(ctx: Context, address: Address) -> Address:
    """Pass an address through a child's result and the state."""
    assert address.model_fields_set == {"city"}
    await ctx.state.put("home", await ctx.call(locate, {"city": address.city}))
    await ctx.commit()
    home: Address = await ctx.state.get("home", type=Address)
    return home


app.pipeline("relocate", locate, move)


@app.task
async def approve(ctx: Context) -> list[object]:
    return [await ctx.wait_for("approval", senders="user", prompt="Go on?", type=object) for _ in range(2)]
