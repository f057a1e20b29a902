"""A value that the state's model rejects fails no later turn."""

from __future__ import annotations

import operator
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Any

import pytest
from langgraph.graph import add_messages
from pydantic import BaseModel, Field, model_validator

from coordinator.common.model.errors import TaskFailed
from tests.integration.worker_agent.sdk.integrations.test_langgraph import build
from worker_agent import App
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester


class Order(BaseModel):
    messages: Annotated[list[Any], add_messages]
    customer: str
    payments: Annotated[list[int], operator.add] = []
    tags: Annotated[list[str], operator.add] = []
    amount: int = Field(default=1, gt=0)
    discount: int = 0

    @model_validator(mode="after")
    def check(self) -> Order:
        if self.discount > self.amount:
            raise RuntimeError("the discount exceeds the amount")
        return self


class StricterOrder(Order):
    amount: int = Field(default=1, lt=5)


WRITES: dict[str, dict[str, Any]] = {
    "five": {"amount": 5},
    "negative": {"amount": -1},
    "reducer": {"tags": [None]},
    "validator": {"discount": 9},
}


def pay(_: Any) -> Any:
    return {"payments": [1]}


def write(state: Any) -> Any:
    return WRITES.get(state.messages[-1].text)


def serve(graph: Callable[[], Any], *, serial: Any) -> AppTester:
    app = App()

    @app.task(serial=serial)
    async def chat(message: str) -> Any:
        state = await durable(graph()).ainvoke({"messages": [("user", message)], "customer": "ann"})
        return [state.get("amount", 1), len(state["payments"]), [each.text for each in state["messages"]]]

    return AppTester(app)


async def say(tester: AppTester, message: str, *, serial: Any) -> Any:
    if serial == "thread":
        return await tester.result(await tester.post("chat", message, user="ann", thread="a"))
    return await tester.run("chat", {"message": message}, user="ann")


@pytest.mark.parametrize("serial", ["thread", True])
@pytest.mark.parametrize("is_last_node", [False, True])
@pytest.mark.parametrize(
    "messages", [["negative"], ["five", "negative", "reducer", "validator"]], ids=["first", "later"]
)
async def test_only_the_rejected_field_is_undone(messages: list[str], is_last_node: bool, serial: Any) -> None:
    """After the last node, nothing checks the state, so that turn succeeds."""
    nodes = [pay, write] if is_last_node else [pay, write, lambda _: None]
    async with serve(lambda: build(*nodes, state=Order), serial=serial) as tester:
        for message in messages:
            with suppress(TaskFailed, ValueError, RuntimeError):
                await say(tester, message, serial=serial)
        amount = 5 if "five" in messages else 1
        assert await say(tester, "hi", serial=serial) == [amount, len(messages) + 1, [*messages, "hi"]]
        assert (await say(tester, "hi", serial=serial))[0] == amount


@pytest.mark.parametrize("serial", ["thread", True])
async def test_a_rejected_element_leaves_those_of_earlier_turns(serial: Any) -> None:
    def pay_or_spoil(state: Any) -> Any:
        return {"payments": [None if state.messages[-1].text == "spoil" else 1]}

    async with serve(lambda: build(pay_or_spoil, lambda _: None, state=Order), serial=serial) as tester:
        await say(tester, "one", serial=serial)
        await say(tester, "two", serial=serial)
        with pytest.raises((TaskFailed, ValueError)):
            await say(tester, "spoil", serial=serial)
        _amount, payments, messages = await say(tester, "three", serial=serial)
    assert payments == 3
    assert messages == ["one", "two", "spoil", "three"]


@pytest.mark.parametrize("messages", [["five"], ["five", "hi"]])
async def test_a_stricter_model_does_not_erase_what_was_valid(messages: list[str]) -> None:
    schema = Order
    async with serve(lambda: build(pay, write, state=schema), serial=True) as tester:
        for message in messages:
            await say(tester, message, serial=True)
        schema = StricterOrder
        for _ in range(2):  # The second turn follows a failed one.
            with pytest.raises(ValueError, match="amount"):
                await say(tester, "hi", serial=True)
        schema = Order
        assert (await say(tester, "hi", serial=True))[0] == 5
