"""Handlers that a test advances by hand. Each notes its start in the file `gate`, and may wait for `gate.LABEL`."""

import asyncio
from pathlib import Path
from typing import Any

from tests.support.handlers import own_worker
from worker_agent import App, Context, PermanentError, Step

SLOTS = {"single": 1, "wide": 3, "reserved": 2, "paced": 2, "small": 1, "batch": 8, "ten": 10}
"""Per instance."""

app = App()
for pool, slots in SLOTS.items():
    app.pool(pool, slots=slots)


def note(gate: str, label: str) -> None:
    with Path(gate).open("a") as file:
        file.write(f"{label}\n")


def is_open(gate: str, label: str) -> bool:
    return Path(f"{gate}.{label}").exists() or Path(f"{gate}.all").exists()


async def hold(gate: str, label: str) -> str:
    note(gate, label)
    while not is_open(gate, label):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return label


for pool in SLOTS.keys() - {"batch"}:
    app.task(hold, name=pool, pool=pool)


@app.task
async def prepare(gate: str, label: str) -> dict[str, str]:
    return {"gate": gate, "label": label}


app.pipeline("staged", prepare, "single", buffer=2)


@app.batch(size=4, wait_s=30, pool="batch")
def together(label: list[str]) -> list[Any]:
    return [PermanentError("bad item") if each == "bad" else sorted(label) for each in label]


@app.task(serial=True)
async def turn(ctx: Context, gate: str, label: str) -> str:
    await ctx.state.append("history", label)
    await hold(gate, label)
    return label


@app.task
async def fragile(ctx: Context, gate: str, label: str) -> None:
    """It fails after its step, until the gate is open."""
    await ctx.step("note", note, gate, label)
    await ctx.state.append("history", label)
    if not is_open(gate, label):
        raise ConnectionError(label)


@app.task
async def resume(ctx: Context, gate: str, label: str) -> None:
    """It waits between two steps."""
    await ctx.step("first", note, gate, f"{label}-first")
    await hold(gate, label)
    await ctx.step("second", note, gate, f"{label}-second")


@app.task
async def collect(ctx: Context, count: int = 0) -> list[Any]:
    """It takes no item before the signal `go`."""
    await ctx.wait_for("go")
    items = [await ctx.wait_for("item") for _ in range(count)]
    await ctx.state.append("history", items)
    return items


@app.task
async def listen(ctx: Context) -> list[Any]:
    """It takes each item as it arrives, until one is None."""
    items = []
    while (item := await ctx.wait_for("item")) is not None:
        items.append(item)
    return items


@app.task(cross_user=True)
async def notify(ctx: Context, gate: str, task_id: str) -> None:
    note(gate, "notify")
    await ctx.signal(task_id, "go")


@app.task(pool="ejecting", attempts_max=1)
async def place(failing_pid: int = 0) -> int:
    """It returns the process id of its worker, or fails there."""
    if own_worker().pid == failing_pid:
        raise ConnectionError
    return own_worker().pid


@app.task
async def nap(ctx: Context, seconds: float) -> float:
    before = await ctx.now()
    await ctx.sleep(seconds)
    assert await ctx.wait_for("never", timeout_s=0.05, default="late") == "late"
    await ctx.state.append("history", "woke")
    return (await ctx.now() - before).total_seconds()


@app.task(cross_user=True)
async def family(ctx: Context, other: str) -> None:
    """It emits the ids of its own user's child, another user's, and a detached one."""
    children = [await ctx.submit(collect, user=user) for user in (ctx.user, other)]
    await ctx.emit([*children, await ctx.submit(collect, {"count": 1}, detached=True)])
    await ctx.result(children[1])


@app.task(cross_user=True)
async def delegate(ctx: Context, gate: str, other: str) -> list[Any]:
    """Its first attempt fails after it has started and signalled another user's child."""
    child = await ctx.submit(collect, {"count": 4}, user=other)
    for number in range(3):
        await ctx.signal(child, "item", number)
    await hold(gate, str(ctx.user))
    if ctx.attempt == 1:
        raise ConnectionError
    await ctx.signal(child, "item", "last")
    await ctx.signal(child, "go")
    return await ctx.result(child, collect)


@app.task
async def speak(ctx: Context, gate: str) -> int:
    """It streams until the gate opens. The words name their attempt, so that a reader cannot keep void ones unseen."""

    async def say() -> int:
        count = 0
        while count < 5 or not is_open(gate, "speak"):
            await ctx.emit(f"{ctx.attempt}:{count}")
            await asyncio.sleep(0.02)
            count += 1
        return count

    await ctx.emit("start")
    count = await ctx.step(Step("say", inputs=[gate]), say)
    await ctx.emit("end")
    return count
