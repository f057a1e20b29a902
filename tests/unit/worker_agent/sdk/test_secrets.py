"""`ctx.secrets` in `AppTester`."""

from __future__ import annotations

import pytest

from coordinator.common.model.errors import InvalidRequest
from worker_agent import Step
from worker_agent.sdk.app import App
from worker_agent.sdk.context import BlockingContext, Context
from worker_agent.testing import AppTester

app = App()


@app.task()
async def in_step(ctx: Context, name: str) -> int:
    async def measure() -> int:
        return len(await ctx.secrets.get(name) or "")

    return await ctx.step(Step("measure", inputs=[name]), measure)


@app.task()
def in_blocking_step(ctx: BlockingContext, name: str) -> int:
    return int(ctx.step(Step("measure", inputs=[name]), lambda: len(ctx.secrets.get(name) or "")))


@app.task()
async def outside(ctx: Context, name: str) -> None:
    await ctx.secrets.get(name)


@app.task()
async def in_loader(ctx: Context, name: str) -> None:
    async def load() -> str | None:
        return await ctx.secrets.get(name)

    await ctx.cache.get_or_load("key", load)


@pytest.mark.parametrize("task", ["in_step", "in_blocking_step"])
async def test_a_step_reads_only_its_own_users_secret(task: str) -> None:
    """A step gets its user's value, and None for another name or user."""
    async with AppTester(app) as tester:
        tester.secrets["ann"]["mail"] = "hunter2"
        assert await tester.run(task, {"name": "mail"}, user="ann") == 7
        assert await tester.run(task, {"name": "other"}, user="ann") == 0
        assert await tester.run(task, {"name": "mail"}, user="bob") == 0


@pytest.mark.parametrize(
    ("task", "name", "user", "message"),
    [
        ("outside", "mail", "ann", "outside a step.*ctx.step"),
        ("in_loader", "mail", "ann", "outside a step.*ctx.step"),
        ("in_step", "mail", "", "submit it with a user"),
        ("in_step", "a b", "ann", "invalid secret name 'a b'"),
    ],
)
async def test_a_wrong_read_says_what_to_do(task: str, name: str, user: str, message: str) -> None:
    """A read outside a step, without a user or with a bad name fails, even if the secret does not exist."""
    async with AppTester(app) as tester:
        with pytest.raises(InvalidRequest, match=message):
            await tester.run(task, {"name": name}, user=user)
