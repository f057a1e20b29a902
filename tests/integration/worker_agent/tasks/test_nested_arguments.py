"""Arguments are either refused when they are submitted, or reach their handler."""

import json
from typing import Any

import pytest
from pydantic import BaseModel

from coordinator.common.config.nesting import NESTING_MAX
from coordinator.common.model.errors import InvalidRequest
from worker_agent import App
from worker_agent.tasks.rpc.arguments.schema import find_problem
from worker_agent.testing import AppTester

app = App()


class Node(BaseModel):
    inner: Node | None = None


@app.task
async def echo(value: Any) -> Any:
    return value


@app.task
async def typed(value: Node) -> Any:
    return value.model_dump()


def nested(levels):
    value = None
    for _ in range(levels):
        value = {"inner": value}
    return value


@pytest.mark.parametrize("name", ["echo", "typed", typed], ids=["any", "by name", "by function"])
async def test_the_limit_is_what_a_handler_can_read(name):
    """The deepest arguments run, and deeper ones start no task."""
    async with AppTester(app) as tester:
        deepest = nested(NESTING_MAX - 1)
        assert await tester.result(await tester.start(name, {"value": deepest})) == deepest
        for levels in (NESTING_MAX, 5_000):
            with pytest.raises(InvalidRequest, match="more than 200 levels deep"):
                await tester.start(name, {"value": nested(levels)})


def test_only_depth_counts():
    """Many flat lists and brackets in a string pass, and nesting that the parser cannot follow has the same error."""
    shallow = {"a": "\\", "b": '"' + "[" * 999, "c": [[]] * 999, "d": nested(NESTING_MAX - 1)}
    assert not find_problem("", json.dumps(shallow), may_backtrack=False)
    assert "200 levels" in find_problem("", json.dumps(shallow | {"e": nested(NESTING_MAX)}), may_backtrack=False)
    assert "200 levels" in find_problem("", '{"a":' + "[" * 10**6 + "]" * 10**6 + "}", may_backtrack=False)
