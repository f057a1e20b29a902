"""A wait with a prompt returns True, False or its default, unless it asks for another type."""

from datetime import timedelta
from typing import Any, Literal

import pytest
from mcp_types import ElicitResult
from pydantic import BaseModel, field_validator

from tests.unit.worker_agent.sdk.test_replay import from_before_upgrade, run, serve
from worker_agent import Context, InvalidRequest
from worker_agent.tasks.gateway.mcp import messages

NOT_BOOLEAN = ["no", "false", "yes", "", 0, 1, None, [False], {"approved": False}]


class Seat(BaseModel):
    row: int
    letter: str = "A"

    @field_validator("row")
    @classmethod
    def exists(cls, row: int) -> int:
        if row == 13:
            raise ValueError("there is no row 13")
        return row


def asking(**options):
    async def handler(ctx: Context) -> str:
        await ctx.wait_for("begin")
        return repr(await ctx.wait_for("pay", **{"prompt": "Pay?", "timeout_s": 60, **options}))

    return serve(handler)


async def start(tester, *early):
    task = await tester.start("task", user="ann")
    for value in early:
        await tester.signal(task, "pay", value)
    await tester.signal(task, "begin")
    return task


@pytest.mark.parametrize("senders", [None, "user"])
@pytest.mark.parametrize("answer", [True, False])
async def test_any_other_answer_is_refused_and_the_wait_goes_on(senders, answer) -> None:
    tester = asking(senders=senders)
    task = await start(tester)
    for value in NOT_BOOLEAN:
        with pytest.raises(InvalidRequest, match=r"still open.*send true or false"):
            await tester.signal(task, "pay", value)
    await tester.signal(task, "pay", answer)
    assert await tester.result(task) == repr(answer)


@pytest.mark.parametrize("senders", [None, "user"])
async def test_an_early_signal_that_does_not_fit_is_passed_over(senders) -> None:
    tester = asking(senders=senders)
    task = await start(tester, *NOT_BOOLEAN)
    assert tester.waits_for(task) == ["pay"]
    await tester.signal(task, "pay", False)
    assert await tester.result(task) == "False"


async def test_an_answer_that_fails_a_validator_is_asked_for_again_within_the_same_time() -> None:
    tester = asking(type=Seat, senders="user", default="nobody")
    task = await start(tester)
    await tester.advance(40)
    await tester.signal(task, "pay", {"row": 13}, sender="user")
    [question] = tester._find(task)[1].task.questions
    assert question.prompt == "Pay?"
    asked_again = tester.now()
    await tester.advance(21)
    assert tester.waits_for(task) == []
    assert await tester.result(task) == "'nobody'"
    assert tester.now() - asked_again < timedelta(seconds=30)


@pytest.mark.parametrize(
    ("kind", "refused", "taken", "expected"),
    [
        (str, [True, False, 5], "no", "no"),
        (int, ["5", True, 1.5], 5, 5),
        (Literal["aisle", "window"], ["roof", True], "aisle", "aisle"),
        (Seat, [True, {}, {"row": "5"}, {"row": 5, "leter": "C"}], {"row": 5}, Seat(row=5)),
        (Any, [], "no", "no"),
    ],
)
@pytest.mark.parametrize("options", [{}, {"senders": "user"}, {"prompt": ""}])
async def test_a_type_asks_for_something_else(kind, refused, taken, expected, options) -> None:
    tester = asking(type=kind, **options)
    task = await start(tester)
    for value in refused:
        with pytest.raises(InvalidRequest, match="still open"):
            await tester.signal(task, "pay", value)
    await tester.signal(task, "pay", taken)
    assert await tester.result(task) == repr(expected)


@pytest.mark.parametrize("kind", [Context, [str], "Seat"])
async def test_a_type_needs_a_json_form(kind) -> None:
    async def handler(ctx: Context) -> None:
        await ctx.wait_for("pay", type=kind)

    with pytest.raises(InvalidRequest, match="has no JSON form; pass a type"):
        await run(serve(handler))


@pytest.mark.parametrize("tester", [lambda: asking(prompt=""), lambda: from_before_upgrade(asking(senders="user"))])
async def test_a_wait_without_a_prompt_or_from_before_the_upgrade_takes_any_value(tester) -> None:
    tester = tester()
    task = await start(tester)
    await tester.signal(task, "pay", "Friday")
    assert await tester.result(task) == "'Friday'"


@pytest.mark.parametrize(("kind", "fields"), [(None, []), (str, ["answer"]), (Seat, ["row", "letter"])])
async def test_the_form_of_an_mcp_client_invites_only_what_fits(kind, fields) -> None:
    tester = asking(type=kind, senders="user")
    [question] = tester._find(await start(tester))[1].task.questions
    assert list(messages.elicitation(question)["params"]["requestedSchema"]["properties"]) == fields
    assert messages.answer(question, ElicitResult(action="decline")).value == "false"
