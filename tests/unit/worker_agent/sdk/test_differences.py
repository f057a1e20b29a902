"""A pause names the step, the line and the argument that differ, and none of the user's values."""

from __future__ import annotations

import asyncio
import linecache
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from coordinator.fleet.tasks.differences import Difference
from worker_agent import App, BlockingContext, Context
from worker_agent.errors import NonDeterministic
from worker_agent.testing import AppTester

SECRET = "4111 1111"


def pay(card: str, amount: int, *, currency: str = "EUR") -> None:
    pass


async def pause_of(handler: Callable[..., Any]) -> NonDeterministic:
    """Return the error of a handler whose second run differs. AppTester replays every attempt that succeeds."""
    app = App()
    app.task(handler, name="order")
    async with AppTester(app) as tester:
        with pytest.raises(NonDeterministic) as raised:
            await tester.run("order", user="ann")
    assert SECRET not in repr(raised.value.difference)
    return raised.value


def source_line(difference: Difference) -> str:
    path, _, line = difference.location.rpartition(":")
    assert __file__.endswith(path)
    return linecache.getline(__file__, int(line)).strip()


async def test_it_names_the_arguments_that_differ_and_the_line() -> None:
    amounts = [1, 2]

    async def handler(ctx: Context) -> None:
        amount = amounts.pop()
        await ctx.step("pay", pay, SECRET, amount, currency=f"{SECRET} {amount}")

    difference = (await pause_of(handler)).difference
    assert difference.summary == "step 'pay' differs from the recorded call in: amount, currency"
    assert (difference.step, difference.inputs) == ("pay", ("amount", "currency"))
    assert source_line(difference).startswith('await ctx.step("pay"')


@pytest.mark.parametrize("passed_by", ["step", "partial", "default"])
async def test_a_keyword_argument_alone_makes_a_step_differ(passed_by: str) -> None:
    """Otherwise a payment in dollars would get the recorded result of one in euros."""
    currencies = ["USD", "EUR"]

    async def handler(ctx: Context) -> None:
        currency = currencies.pop()
        if passed_by == "step":
            await ctx.step("pay", pay, SECRET, 1, currency=currency)
        elif passed_by == "partial":
            await ctx.step("pay", partial(pay, currency=currency), SECRET, 1)
        else:

            def pay_in(*, currency: str = currency) -> None:
                pay(SECRET, 1, currency=currency)

            await ctx.step("pay", pay_in)

    assert (await pause_of(handler)).difference.inputs == ("currency",)


async def test_the_same_value_under_another_keyword_makes_a_step_differ() -> None:
    changes = [{"debit": 5}, {"credit": 5}]

    def book(**amounts: int) -> None:
        pass

    def handler(ctx: BlockingContext) -> None:
        ctx.step("book", book, **changes.pop())

    assert (await pause_of(handler)).difference.inputs == ("debit", "credit")


async def test_it_names_the_line_of_a_plain_handler() -> None:
    amounts = [1, 2]

    def handler(ctx: BlockingContext) -> None:
        ctx.step("pay", pay, SECRET, amounts.pop())

    assert source_line((await pause_of(handler)).difference).startswith('ctx.step("pay"')


async def test_of_parallel_steps_with_one_name_the_most_similar_is_compared() -> None:
    amounts = [1, 2]

    async def handler(ctx: Context) -> None:
        amount = amounts.pop()
        cards = ["a", "b"] if amount == 1 else ["b", "a"]
        await asyncio.gather(*(ctx.step("pay", pay, card, amount) for card in cards))

    difference = (await pause_of(handler)).difference
    assert difference.inputs == ("amount",)
    assert source_line(difference).startswith("await asyncio.gather")


async def test_an_exceptions_message_is_only_in_the_tasks_error() -> None:
    runs = [{}, {SECRET: 1}]

    async def handler(ctx: Context) -> None:
        amount = runs.pop()[SECRET]
        await ctx.step("pay", pay, "card", amount)

    error = await pause_of(handler)
    assert error.difference.summary == "the journal has step 'pay' next, but the handler raises KeyError"
    assert source_line(error.difference) == "amount = runs.pop()[SECRET]"
    assert SECRET in str(error)


async def test_a_handler_that_returns_early_is_named_by_its_definition() -> None:
    runs = [False, True]

    async def handler(ctx: Context) -> None:
        if runs.pop():
            await ctx.step("pay", pay, SECRET, 1)

    assert source_line((await pause_of(handler)).difference).startswith("async def handler")
