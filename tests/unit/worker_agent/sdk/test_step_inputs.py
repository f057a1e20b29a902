"""A replay compares all that a step depends on, and nothing that a deployment has harmlessly added."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass, replace
from functools import partial, wraps
from typing import Any
from uuid import uuid4

import pytest
from pydantic import create_model

from tests.unit.worker_agent.sdk.test_replay import Crash, crash_once, from_before_upgrade, retried, run, serve
from worker_agent import Context, InvalidRequest, OutcomeUnknown, Step, Throttled
from worker_agent.errors import NonDeterministic


@dataclass
class Order:
    id: str

    async def create(self) -> str:
        return self.id


@dataclass
class Client:
    lock: threading.Lock = field(default_factory=threading.Lock)
    calls: int = 0

    async def send(self) -> None:
        self.calls += 1


async def place(order: object) -> str:
    return uuid4().hex


@pytest.mark.parametrize("wrap", [lambda f: [f], lambda f: [partial(f)], lambda f: [asyncio.to_thread, f]])
async def test_a_captured_variable_fails_a_test_even_if_the_handler_catches_it(wrap: Callable[[Any], Any]) -> None:
    async def handler(ctx: Context) -> None:
        order_id = uuid4()
        with pytest.raises(InvalidRequest):
            await ctx.step("create", *wrap(lambda: order_id))

    with pytest.raises(InvalidRequest, match=r"test_step_inputs.py:\d+ captures 'order_id'.*inputs="):
        await run(serve(handler))


async def test_a_captured_variable_only_warns_in_a_task_from_before_the_upgrade() -> None:
    async def handler(ctx: Context, number: int = 7) -> int:
        return await ctx.step("create", lambda: number)

    with pytest.warns(RuntimeWarning, match="captures 'number'"):
        assert await run(from_before_upgrade(serve(handler))) == 7


async def test_the_context_a_decorator_and_a_client_are_not_inputs() -> None:
    client = Client()

    @wraps(place)
    async def counted(order: object) -> str:
        await client.send()
        return await place(order)

    async def handler(context: Context) -> str:
        await context.step("place", counted, 1)
        await context.step("send", client.send)
        return await context.step("user", lambda: context.user)

    assert await run(serve(handler)) == "ann"


@pytest.mark.parametrize("changed", ["its declared inputs", "its object"])
async def test_a_random_id_is_found_in_declared_inputs_and_in_an_object(changed: str) -> None:
    async def handler(ctx: Context) -> None:
        order = Order(uuid4().hex)
        if changed == "its object":
            await ctx.step("create", order.create)
        else:
            await ctx.step(Step("create", inputs=[order.id]), lambda: order.id)

    with pytest.raises(NonDeterministic, match=f"in: {changed},"):
        await run(serve(handler))


async def test_objects_tell_concurrent_calls_apart() -> None:
    async def handler(ctx: Context) -> Any:
        return await asyncio.gather(*(ctx.step("create", Order(name).create) for name in "ab"))

    assert await run(serve(handler)) == ["a", "b"]


async def test_inputs_may_be_declared_in_the_middle_of_a_loop() -> None:
    seen = set()

    async def handler(ctx: Context) -> None:
        for _ in range(3):
            seen.add(await ctx.step("place" if ctx.attempt == 1 else Step("place", inputs=[1]), place, 1))
            crash_once(ctx)

    await retried(serve(handler))
    assert len(seen) == 3


async def test_declaring_inputs_does_not_repeat_a_step_that_was_cut_off() -> None:
    async def send() -> None:
        raise Throttled(1)

    async def handler(ctx: Context) -> None:
        step = Step("send", at_most_once=True)
        await ctx.step(step if ctx.attempt == 1 else replace(step, inputs=[1]), send)

    tester = serve(handler)
    with pytest.raises(Throttled):
        await run(tester)
    with pytest.raises(OutcomeUnknown):
        await run(tester)


def model(**defaults: Any) -> Any:
    fields: dict[str, Any] = {name: (Any, value) for name, value in defaults.items()}
    return create_model("Item", **fields)


def data_class(**defaults: Any) -> Any:
    return make_dataclass("Item", [(name, Any, value) for name, value in defaults.items()])


@pytest.mark.parametrize("define", [model, data_class])
async def test_a_new_field_continues_only_with_its_default(define: Callable[..., Any]) -> None:
    """Another default for an old field is another argument."""
    item = define(cents=10)()

    async def handler(ctx: Context) -> None:
        await ctx.step("place", place, {"items": [item]})
        crash_once(ctx)

    tester = serve(handler)
    with pytest.raises(Crash):
        await run(tester)
    for changed in define(cents=900, note="")(), define(cents=10, note="")(note="gift"):
        item = changed
        with pytest.raises(NonDeterministic, match="in: order"):
            await run(tester)
    item = define(cents=10, note="")()
    await run(tester)
