"""A conflict loses no update if a finished step has had the old value from a variable or from its own read."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial, wraps
from uuid import uuid4

import pytest
from pydantic import BaseModel

from worker_agent import App, Context
from worker_agent.errors import StaleRead
from worker_agent.testing import AppTester

NewBalance = Callable[[Context], Awaitable[int]]


def bank(new_balance: NewBalance, *, has_conflict: bool) -> AppTester:
    """Serve a task `deposit`. With `has_conflict`, another task adds 100 just before it commits."""
    app = App()

    @app.task
    async def pay_salary(ctx: Context) -> None:
        await ctx.state.put("balance", await ctx.state.get("balance") + 100)

    @app.task
    async def deposit(ctx: Context) -> None:
        balance = await new_balance(ctx)
        if has_conflict:
            await ctx.call("pay_salary")
        await ctx.state.put("balance", balance)

    tester = AppTester(app)
    tester.state["ann"]["balance"] = 1
    return tester


async def through_a_lambda(ctx: Context) -> int:
    balance: int = await ctx.state.get("balance")
    return await ctx.step("add", lambda: balance + 10)


async def through_a_derived_value(ctx: Context) -> int:
    account = {"context": ctx, "cents": 100 * await ctx.state.get("balance")}

    def add(amount: int) -> int:
        return int(account["cents"] // 100 + amount)

    return await ctx.step("add", partial(add, 10))


async def through_a_recursive_helper(ctx: Context) -> int:
    balance: int = await ctx.state.get("balance")

    def add(amount: int) -> int:
        return 1 + add(amount - 1) if amount else balance

    return await ctx.step("add", lambda: add(10))


class Account(BaseModel):
    balance: int

    def plus(self, amount: int) -> int:
        return self.balance + amount

    def minus(self, amount: int) -> int:
        return self.balance - amount


async def through_a_methods_object(ctx: Context) -> int:
    account = Account(balance=await ctx.state.get("balance"))
    return await ctx.step("add", account.plus, 10)


async def through_a_method_in_a_variable(ctx: Context) -> int:
    add = partial(Account(balance=await ctx.state.get("balance")).plus, 10)
    return await ctx.step("add", lambda: int(add()))


async def through_the_choice_of_a_method(ctx: Context) -> int:
    account = Account(balance=1)
    change = account.plus if await ctx.state.get("balance") < 100 else account.minus
    return await ctx.step("add", lambda: change(10))


def with_fee(compute: Callable[[], int]) -> int:
    return compute() - 1


async def through_a_lambda_in_an_argument(ctx: Context) -> int:
    balance: int = await ctx.state.get("balance")
    return await ctx.step("add", with_fee, lambda: balance + 11)


class Wallet:
    """It has no form in JSON."""

    def __init__(self, balance: int) -> None:
        self.balance = balance

    def plus(self, amount: int) -> int:
        return self.balance + amount

    __call__ = plus


async def through_a_plain_objects_method(ctx: Context) -> int:
    wallet = Wallet(await ctx.state.get("balance"))
    return await ctx.step("add", wallet.plus, 10)


async def through_a_plain_object_in_an_argument(ctx: Context) -> int:
    wallet = Wallet(await ctx.state.get("balance"))
    return await ctx.step("add", Wallet.plus, wallet, 10)


async def through_a_plain_object_in_a_variable(ctx: Context) -> int:
    wallet = Wallet(await ctx.state.get("balance"))
    return await ctx.step("add", lambda: wallet.plus(10))


async def through_a_callable_object(ctx: Context) -> int:
    wallet = Wallet(await ctx.state.get("balance"))
    return await ctx.step("add", wallet, 10)


async def through_a_built_in_method(ctx: Context) -> int:
    balances = {10: await ctx.state.get("balance") + 10}
    return int(await ctx.step("add", balances.pop, 10))


async def through_a_lambda_in_a_list(ctx: Context) -> int:
    balance: int = await ctx.state.get("balance")
    parts: list[Callable[[], int]] = [lambda: balance, lambda: 10]
    return await ctx.step("add", lambda: sum(part() for part in parts))


async def through_a_large_variable(ctx: Context) -> int:
    amounts: list[int] = [await ctx.state.get("balance"), 10, *[0] * 200_000]
    return await ctx.step("add", lambda: sum(amounts))


async def read_and_add(ctx: Context) -> int:
    return int(await ctx.state.get("balance") + 10)


async def through_the_steps_own_read(ctx: Context) -> int:
    return await ctx.step("add", read_and_add, ctx)


async def through_the_steps_read_after_the_handlers(ctx: Context) -> int:
    assert await ctx.state.get("balance") > 0
    return await ctx.step("add", read_and_add, ctx)


async def through_a_read_before_a_commit(ctx: Context) -> int:
    balance = await ctx.step("add", read_and_add, ctx)
    await ctx.sleep(3_600)
    return balance


DEPENDENT = [
    through_a_read_before_a_commit,
    through_a_lambda,
    through_a_derived_value,
    through_a_recursive_helper,
    through_a_methods_object,
    through_a_method_in_a_variable,
    through_the_choice_of_a_method,
    through_a_lambda_in_an_argument,
    through_a_plain_objects_method,
    through_a_plain_object_in_an_argument,
    through_a_plain_object_in_a_variable,
    through_a_callable_object,
    through_a_built_in_method,
    through_a_lambda_in_a_list,
    through_a_large_variable,
    through_the_steps_own_read,
    through_the_steps_read_after_the_handlers,
]


@pytest.mark.parametrize("new_balance", DEPENDENT)
async def test_a_result_of_the_old_value_does_not_overwrite_the_new_one(new_balance: NewBalance) -> None:
    tester = bank(new_balance, has_conflict=True)
    with pytest.raises(StaleRead, match=r"'balance'.*step 'add'"):
        await tester.run("deposit", user="ann")
    assert tester.state["ann"]["balance"] == 101


@pytest.mark.parametrize("new_balance", DEPENDENT)
async def test_a_replay_without_a_conflict_goes_on(new_balance: NewBalance) -> None:
    tester = bank(new_balance, has_conflict=False)
    await tester.run("deposit", user="ann")
    assert tester.state["ann"]["balance"] == 11


async def beside_an_unrelated_lambda(ctx: Context) -> int:
    balance: int = await ctx.state.get("balance")
    amount = "10"
    return balance + await ctx.step("parse", lambda: int(amount) if ctx.user else 0)


async def after_a_step_that_only_looks(ctx: Context) -> int:
    await ctx.step("preview", read_and_add, ctx)
    return await read_and_add(ctx)


def counted(function: Callable[[], int]) -> Callable[[], int]:
    calls = 0

    @wraps(function)
    def wrapper() -> int:
        nonlocal calls
        calls += 1
        return function()

    return wrapper


@counted
def ten() -> int:
    return 10


async def beside_a_decorator_with_state(ctx: Context) -> int:
    balance: int = await ctx.state.get("balance")
    return balance + await ctx.step("ten", ten)


class Exchange:
    """Like most clients of a service, it has no form in JSON, and changes with every call."""

    def __init__(self) -> None:
        self.requests = 0

    def quote(self) -> int:
        self.requests += 1
        return 10


@dataclass
class Shop:
    currency: str
    exchange: Exchange

    def price(self) -> int:
        return self.exchange.quote()


SHOP = Shop("EUR", Exchange())


async def beside_a_client(ctx: Context) -> int:
    balance: int = await ctx.state.get("balance")
    return balance + await ctx.step("quote", SHOP.exchange.quote)


async def beside_a_service_with_a_client(ctx: Context) -> int:
    balance: int = await ctx.state.get("balance")
    return balance + await ctx.step("price", SHOP.price)


INDEPENDENT = [
    beside_an_unrelated_lambda,
    after_a_step_that_only_looks,
    beside_a_decorator_with_state,
    beside_a_client,
    beside_a_service_with_a_client,
]


@pytest.mark.parametrize("new_balance", INDEPENDENT)
async def test_other_steps_survive_a_conflict(new_balance: NewBalance) -> None:
    tester = bank(new_balance, has_conflict=True)
    await tester.run("deposit", user="ann")
    assert tester.state["ann"]["balance"] == 111


async def reset_by_a_function(ctx: Context) -> int:
    await ctx.state.get("balance")
    return await ctx.step("parse", int, "7")


async def reset_by_a_lambda(ctx: Context) -> int:
    await ctx.state.get("balance")
    text = "7"
    return await ctx.step("parse", lambda: int(text))


async def reset_by_a_step_with_the_context(ctx: Context) -> int:
    async def opening_balance(ctx: Context) -> int:
        return int(await ctx.state.get("opening balance", 7))

    await ctx.state.get("balance")
    return await ctx.step("look up", opening_balance, ctx)


async def reset_by_a_lambda_with_a_module(ctx: Context) -> int:
    import math

    await ctx.state.get("balance")
    return await ctx.step("round", lambda: math.floor(7.5))


async def reset_by_an_object_before_the_read(ctx: Context) -> int:
    balance = await ctx.step("add", Wallet(0).plus, 7)
    await ctx.state.get("balance")
    return balance


async def reset_by_an_object_before_a_commit(ctx: Context) -> int:
    """The handler reads the key again after the wait, so the first read no longer counts."""
    await ctx.state.get("balance")
    balance = await ctx.step("add", Wallet(0).plus, 7)
    await ctx.sleep(3_600)
    await ctx.state.get("balance")
    return balance


RESETS = [
    reset_by_a_function,
    reset_by_a_lambda,
    reset_by_a_step_with_the_context,
    reset_by_a_lambda_with_a_module,
    reset_by_an_object_before_the_read,
    reset_by_an_object_before_a_commit,
]


@pytest.mark.parametrize("new_balance", RESETS)
async def test_an_independent_value_overwrites_the_new_one(new_balance: NewBalance) -> None:
    tester = bank(new_balance, has_conflict=True)
    await tester.run("deposit", user="ann")
    assert tester.state["ann"]["balance"] == 7


async def test_an_item_is_not_deleted_with_a_list_that_was_sent_without_it() -> None:
    class Digest:
        def __init__(self, items: list[str]) -> None:
            self.items = items

        def send(self) -> None:
            pass

    app = App()

    @app.task
    async def add_item(ctx: Context) -> None:
        await ctx.state.put("pending", [*await ctx.state.get("pending"), "late"])

    @app.task
    async def send_digest(ctx: Context) -> None:
        await ctx.step("send", Digest(await ctx.state.get("pending")).send)
        await ctx.call("add_item")
        await ctx.state.delete("pending")

    tester = AppTester(app)
    tester.state["ann"]["pending"] = ["early"]
    with pytest.raises(StaleRead, match=r"'pending'.*step 'send'"):
        await tester.run("send_digest", user="ann")
    assert tester.state["ann"]["pending"] == ["early", "late"]


async def test_two_tasks_may_delete_the_same_key() -> None:
    app = App()

    @app.task
    async def close_account(ctx: Context, is_first: bool = True) -> None:
        await ctx.state.get("balance")
        await ctx.step("quote", SHOP.exchange.quote)
        if is_first:
            await ctx.call("close_account", {"is_first": False})
        await ctx.state.delete("balance")

    tester = AppTester(app)
    tester.state["ann"]["balance"] = 1
    await tester.run("close_account", user="ann")
    assert "balance" not in tester.state["ann"]


async def test_a_client_survives_one_conflict_after_another() -> None:
    async def new_balance(ctx: Context) -> int:
        balance = await beside_a_client(ctx)
        if balance > 100:  # That is, after the first conflict.
            await ctx.call("pay_salary")
        return balance

    tester = bank(new_balance, has_conflict=True)
    await tester.run("deposit", user="ann")
    assert tester.state["ann"]["balance"] == 211


async def test_the_tasks_own_commit_is_no_conflict() -> None:
    async def new_balance(ctx: Context) -> int:
        await ctx.state.put("balance", await ctx.step("add", read_and_add, ctx))
        await ctx.sleep(3_600)
        return 0

    tester = bank(new_balance, has_conflict=False)
    await tester.run("deposit", user="ann")
    assert tester.state["ann"]["balance"] == 0


async def test_variables_are_compared_only_after_a_conflict() -> None:
    """Otherwise a rotated key or an edited prompt would stop every waiting task."""

    async def new_balance(ctx: Context) -> int:
        balance: int = await ctx.state.get("balance")
        key = uuid4().hex
        return balance + await ctx.step("ask", lambda: len(key))

    tester = bank(new_balance, has_conflict=False)
    await tester.run("deposit", user="ann")
    assert tester.state["ann"]["balance"] == 33
