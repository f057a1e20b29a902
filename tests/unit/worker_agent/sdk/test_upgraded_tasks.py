"""A task that waits while the cluster version rises to 3 finishes as it would have."""

import json
from collections import deque

import pytest
from pydantic import BaseModel, Field, RootModel

from coordinator.fleet.tasks.arguments import arguments_to_json
from coordinator.fleet.tasks.unset_fields import ModelDict
from tests.unit.worker_agent.sdk.test_replay import from_before_upgrade
from worker_agent import App, Context
from worker_agent.testing import AppTester


class Patch(BaseModel):
    city: str | None = None
    first_name: str | None = Field(None, alias="firstName")


def test_the_arguments_of_its_children_keep_their_digests() -> None:
    """This list is the one that 0.2.0 writes. Every client sends its form, because older workers read no other."""
    patch = Patch(city="Oslo")
    arguments = {"patch": patch, "root": RootModel[list[Patch]]([patch])}
    unset = {"patch": {"first_name": True}, "root": {"root": {"0": {"first_name": True}}}}
    assert json.loads(arguments_to_json(arguments))["$unset"] == unset

    arguments |= {"queue": deque([patch]), "plain": ModelDict({"city": None}, ["city"])}
    assert json.loads(arguments_to_json(arguments, is_strict=False))["$unset"] == unset


@pytest.mark.parametrize(
    ("name", "arguments", "takes_text"),
    [("parent", {}, True), ("pipeline", {}, True), ("parent", {"detached": True}, False)],
)
async def test_its_children_and_later_stages_keep_its_rules(name, arguments, takes_text) -> None:
    app = App()
    answers = []

    @app.task
    async def ask(ctx: Context, number: int = 0) -> None:
        answers.append(await ctx.wait_for("day", prompt="Which day?", timeout_s=60))

    @app.task
    async def first(ctx: Context) -> int:
        await ctx.wait_for("go")
        await ctx.signal(ctx.task_id, "day", "Friday")
        return 1

    @app.task
    async def parent(ctx: Context, detached: bool = False) -> None:
        await ctx.wait_for("go")
        child = await ctx.submit(ask, detached=detached)
        try:
            await ctx.signal(child, "day", "Friday")
        except Exception:
            return

    app.pipeline("pipeline", first, ask)
    async with from_before_upgrade(AppTester(app)) as tester:
        task = await tester.start(name, arguments, user="ann")
        tester._cluster.owner.context.cluster_version = lambda: 3
        await tester.signal(task, "go")
        await tester.advance(100)
    assert set(answers) == {"Friday" if takes_text else None}
