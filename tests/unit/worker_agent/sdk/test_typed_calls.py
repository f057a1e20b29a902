"""Tasks that are given by their function. test_examples.py runs mypy on this file, to check each `assert_type`."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from datetime import date
from functools import wraps
from typing import Any, assert_type
from unittest.mock import AsyncMock, Mock

import pydantic
import pytest

from coordinator.api.v1.task_pb2 import TASK_STATE_SUCCEEDED, SubmitOutcome, TaskInfo
from coordinator.client import (
    AsyncClusterClient,
    ClusterClient,
    CoordinatorError,
    InvalidRequest,
    TaskRequest,
    UnknownTask,
)
from worker_agent import App, BlockingContext, Context
from worker_agent.testing import AppTester

app = App()


class Trip(pydantic.BaseModel):
    day: date
    ticket: bytes


@dataclass
class Price:
    cents: int


TRIP = Trip(day=date(2030, 1, 2), ticket=b"\xff")


@app.task(name="plan-trip", serial=True)
async def plan() -> Trip:
    return TRIP


@app.task
def quote(cents: int) -> tuple[Price, ...]:
    return (Price(cents),)


@app.batch(size=1)
async def price(cents: list[int]) -> list[Price | ValueError]:
    return [Price(each) for each in cents]


@app.task
async def parent(ctx: Context) -> int:
    assert assert_type(await ctx.call(plan), Trip) == TRIP
    assert assert_type(await ctx.result(await ctx.submit(price, {"cents": 1}), price), Price) == Price(1)
    assert assert_type(await ctx.call("price", {"cents": 2}), Any) == {"cents": 2}
    await ctx.sleep(86_400)
    return ctx.attempt


@app.task
def plain_parent(ctx: BlockingContext) -> int:
    assert assert_type(ctx.call(quote, {"cents": 3}), tuple[Price, ...]) == (Price(3),)
    assert assert_type(ctx.result(ctx.submit(plan), plan), Trip) == TRIP
    assert assert_type(ctx.call("price", {"cents": 2}), Any) == {"cents": 2}
    ctx.sleep(86_400)
    return ctx.attempt


@app.task
def mistyped() -> Price:
    return "secret"  # type: ignore[return-value]


@app.task
def unusable() -> socket.socket:
    raise AssertionError("it must not run")


@pytest.fixture
def router(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    router = AsyncMock(blobs=Mock())
    router.submit.return_value = SubmitOutcome(id="a")
    router.submit_many.return_value = [InvalidRequest("full"), SubmitOutcome(id="a")]
    router.wait.return_value = TaskInfo(state=TASK_STATE_SUCCEEDED, result='{"day": "2030-01-02", "ticket": "/w=="}')
    monkeypatch.setattr("coordinator.fleet.tasks.router.TaskRouter", lambda *_: router)
    return router


async def test_children_keep_their_types_in_a_replay() -> None:
    """The second attempt repeats the handlers' assertions on values from the journal."""
    async with AppTester(app) as tester:
        assert assert_type(await tester.run(parent, user="ann"), int) == 2
        assert await tester.run(plain_parent, user="ann") == 2


async def test_the_tester_takes_functions() -> None:
    """Each way to start a task resolves a custom name, and the function can still be called."""
    async with AppTester(app) as tester:
        assert await tester.run(plan, user="ann") == assert_type(await plan(), Trip)
        assert assert_type(await tester.result(await tester.start(plan, user="ann"), plan), Trip) == TRIP
        assert await tester.result(tester.send(plan, user="ann"), plan) == TRIP


async def test_the_async_client_takes_functions(router: AsyncMock) -> None:
    """A function gives its type, and a name gives JSON."""
    async with AsyncClusterClient(["m1:1"]) as cluster:
        assert assert_type(await (await cluster.tasks.submit(plan)).result(), Trip) == TRIP
        assert router.submit.call_args.args[0].name == "plan-trip"
        assert assert_type(await (await cluster.tasks.submit("plan-trip")).result(), Any)["day"] == "2030-01-02"


def test_the_blocking_client_takes_functions(router: AsyncMock) -> None:
    """Each handle of a batch has the type of its own request."""
    with ClusterClient(["m1:1"]) as cluster:
        assert assert_type(cluster.tasks.submit(plan).result(), Trip) == TRIP
        assert assert_type(cluster.tasks.handle("a", plan).result(), Trip) == TRIP
        _, handle = cluster.tasks.submit_many([TaskRequest(name=plan), TaskRequest(name=plan)])
        assert not isinstance(handle, CoordinatorError)
        assert assert_type(handle.result(), Trip) == TRIP


async def test_a_type_that_cannot_be_true_is_an_error() -> None:
    """A caller never gets a value of another type than the annotation."""
    async with AppTester(app) as tester:
        with pytest.raises(InvalidRequest, match="'mistyped' has succeeded, but") as caught:
            await tester.run(mistyped)
        assert "secret" not in str(caught.value)
        with pytest.raises(InvalidRequest, match="return type of task 'unusable'"):
            await tester.run(unusable)


async def test_a_function_must_be_exactly_one_task() -> None:
    """No name is guessed, not even for a wrapper that has a task's attributes."""
    other = App()
    twice = other.task(other.task(lambda: 1, name="a"), name="b")
    async with AppTester(other) as tester:
        with pytest.raises(UnknownTask, match="the tasks a, b"):
            await tester.run(twice)
        with pytest.raises(UnknownTask, match="quote is not a task"):
            await tester.run(wraps(quote)(lambda: 1))  # type: ignore[arg-type]
