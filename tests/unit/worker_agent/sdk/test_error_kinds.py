"""An exception has the same consequences alone and in a group, and a step's retries are counted across attempts."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from coordinator.common.model.errors import Forbidden, InvalidRequest, TaskFailed
from tests.unit.worker_agent.sdk.test_replay import Crash, run, serve
from worker_agent import App, Context, Outage, PermanentError, Refuse, RetryAfter, Step, UserFacingError
from worker_agent.common.model_errors import ModelOutage, ModelRefusal
from worker_agent.errors import Released
from worker_agent.runtime.llm.outages import deciding_error, find_outage, is_permanent, is_transient, requested_delay_s
from worker_agent.runtime.replay.entries.failures import copy_failure, restore_failure, store_failure
from worker_agent.testing import AppTester

KINDS = [
    PermanentError("no such order"),
    UserFacingError("No such order.", code="no_order"),
    InvalidRequest("bad"),
    Forbidden("not yours"),
    RetryAfter(3600),
    Outage("down", delay_s=7),
    ModelOutage("down"),
    ModelRefusal("too long"),
    ValueError("bug"),
]


def grouped(*members: Exception) -> Exception:
    return ExceptionGroup("unhandled errors in a TaskGroup", members)


def consequences(error):
    cause = deciding_error(error)
    is_outage = find_outage(error) is not None
    return type(cause), str(cause), is_permanent(error), is_transient(error), is_outage, requested_delay_s(error)


@pytest.mark.parametrize("error", KINDS, ids=lambda error: type(error).__name__)
@pytest.mark.parametrize(
    "carry", [lambda error: error, copy_failure, lambda error: restore_failure(store_failure(error))]
)
def test_a_group_of_one_counts_as_its_member(error, carry) -> None:
    """At any depth, as a step's copy, and out of the journal."""
    assert consequences(carry(grouped(error))) == consequences(carry(error))
    assert consequences(carry(grouped(grouped(error)))) == consequences(carry(error))


@pytest.mark.parametrize(
    ("weightier", "lighter"),
    [
        (UserFacingError("Sold out."), PermanentError("no")),
        (PermanentError("no"), RetryAfter(5)),
        (PermanentError("no"), Outage("down")),
        (PermanentError("no"), ValueError()),
        (RetryAfter(3600), RetryAfter(5)),
        (RetryAfter(5), Outage("down")),
        (Outage("down"), ValueError()),
        (ModelOutage("down"), ModelRefusal("retired")),
        (ValueError(), ModelRefusal("retired")),
    ],
)
def test_the_weightiest_member_decides_in_any_order(weightier, lighter) -> None:
    assert deciding_error(grouped(weightier, lighter)) is weightier
    assert deciding_error(grouped(lighter, grouped(weightier))) is weightier


async def raise_in_group(error: Exception) -> None:
    async def fail() -> None:
        raise error

    async with asyncio.TaskGroup() as group:
        group.create_task(fail())


async def test_a_caller_gets_the_message_of_a_group() -> None:
    async def handler() -> None:
        await raise_in_group(UserFacingError("No such order.", code="no_order"))

    tester = serve(handler)
    task_id = await tester.start("task")
    with pytest.raises(TaskFailed, match=r"No such order\."):
        await tester.result(task_id)
    assert tester._find(task_id)[1].task.error_code == "no_order"


async def test_a_guard_may_refuse_from_a_group() -> None:
    async def guard(ctx: Context, text: str, attachments: list) -> str:
        await raise_in_group(Refuse("Not here."))
        return text

    app = App()

    @app.task(serial="thread", guard=guard)
    async def chat(message: str) -> str:
        return "answered"

    tester = AppTester(app)
    assert await tester.result(await tester.post("chat", "hello", user="ann", thread="main")) == "Not here."


@pytest.mark.parametrize(
    ("error", "calls", "waited_s"),
    [(PermanentError("no"), 1, 0), (RetryAfter(3600), 1, 0), (RetryAfter(50), 3, 100), (ValueError(), 3, 3)],
)
@pytest.mark.parametrize("is_grouped", [False, True])
async def test_a_step_obeys_its_error(error, calls, waited_s, is_grouped) -> None:
    """A long delay is left to the task."""
    times = []

    async def call() -> None:
        times.append(tester.now())
        raise grouped(error) if is_grouped else error

    async def handler(ctx: Context) -> None:
        with suppress(Exception):
            await ctx.step(Step("call", retries=2, inputs=[]), call)
        await ctx.step("next", int)

    tester = serve(handler)
    await run(tester)
    assert len(times) == calls
    assert times[-1] - times[0] >= timedelta(seconds=waited_s)


# The count of a step's retries. `Released` ends an attempt as the loss of its worker does.


@pytest.mark.parametrize("cut_call", [1, 2, 3, 4, 5])
async def test_only_the_try_that_is_cut_off_is_repeated(cut_call: int) -> None:
    calls = []

    async def flaky() -> None:
        calls.append(None)
        raise Released("lost") if len(calls) == cut_call else ConnectionError()

    async def handler(ctx: Context) -> None:
        await ctx.step(Step("flaky", retries=4, inputs=[]), flaky)

    with pytest.raises(ConnectionError):
        await run(serve(handler))
    assert len(calls) == 5 + 1


async def test_spent_retries_stay_spent_if_the_handler_is_cut_off_later() -> None:
    calls = []

    async def flaky() -> None:
        calls.append(None)
        raise ConnectionError("refused")

    async def handler(ctx: Context) -> str:
        try:
            await ctx.step(Step("flaky", retries=2, inputs=[]), flaky)
        except ConnectionError as error:
            if ctx.attempt == 1:
                raise Released("lost") from None
            return await ctx.step("report", str, str(error))
        return "passed"

    assert await run(serve(handler)) == "refused"
    assert len(calls) == 3


async def test_each_step_has_its_own_count_and_a_retry_of_the_whole_starts_it_again() -> None:
    calls = []

    async def flaky(name: str) -> None:
        calls.append(name)
        raise Crash

    async def handler(ctx: Context) -> None:
        async def outer() -> None:
            await ctx.step(Step("inner", retries=2, inputs=[]), flaky, "inner")

        beside = ctx.step(Step("beside", retries=1, inputs=[]), flaky, "beside")
        await asyncio.gather(ctx.step(Step("outer", retries=1, inputs=[]), outer), beside, return_exceptions=True)
        raise Crash

    tester = serve(handler)
    for runs in (1, 2):
        with pytest.raises(Crash):
            await run(tester)
        assert (calls.count("inner"), calls.count("beside")) == (6 * runs, 2 * runs)
