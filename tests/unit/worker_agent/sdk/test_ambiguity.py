"""A value does not silently come back as another class, or with a default in place of a renamed field."""

from dataclasses import make_dataclass
from typing import Any, Literal

import pytest
from pydantic import AliasChoices, Field, create_model

from coordinator.client import InvalidRequest, TaskFailed
from worker_agent import App, Context
from worker_agent.sdk.payloads import ResultType, task_result_decoder
from worker_agent.sdk.testing import AppTester


def model(**fields: Any) -> Any:
    return create_model("Model", **fields)


def annotated(hints: dict[str, Any]) -> Any:
    def function(value: Any) -> None:
        pass

    function.__annotations__ = hints
    return function


DENIED: Any = make_dataclass("Denied", [("reason", str)])


@pytest.mark.parametrize(
    "hint",
    [
        make_dataclass("Approved", [("reason", str)]) | DENIED,
        model(reason=str | None, note=(str, "")) | DENIED | None,
        model(type=model(reason=str) | DENIED, ref=DENIED),
    ],
)
def test_classes_that_look_alike_are_refused(hint: Any) -> None:
    """A parameter fails at its declaration, and a result before a typed call is submitted."""
    with pytest.raises(TypeError, match="Denied would be read as"):
        App().task(annotated({"value": hint}))
    with pytest.raises(InvalidRequest, match="Denied would be read as"):
        task_result_decoder("decide", hint)


@pytest.mark.parametrize("other", [model(), model(reason=int), model(reason=str, kind=Literal["approved"])])
def test_classes_that_differ_are_told_apart(other: Any) -> None:
    """A field or its type is enough."""
    App().task(annotated({"value": other | DENIED}))
    assert task_result_decoder("decide", other | DENIED)('{"reason":"fraud"}') == DENIED("fraud")


def test_a_renamed_field_does_not_take_its_default() -> None:
    """This holds for the results of steps and of tasks, at any depth."""
    hint, text = model(quotes=list.__class_getitem__(model(amount=(int, 0)))), '{"quotes":[{"cents":500}]}'
    with pytest.raises(ValueError, match="'cents' instead of 'amount'"):
        ResultType.of(annotated({"return": hint})).decode(text)
    with pytest.raises(InvalidRequest, match="'cents' instead of 'amount'"):
        task_result_decoder("quote", hint)(text)


@pytest.mark.parametrize("text", ['{"amount":5}', '{"amount":5,"note":"","old":1}', '{"cents":5}'])
def test_fields_may_be_added_removed_or_aliased(text: str) -> None:
    """None of these loses a value that the new code wants."""
    hint = model(amount=(int, Field(0, validation_alias=AliasChoices("amount", "cents"))), note=(str, ""))
    assert task_result_decoder("quote", hint)(text).amount == 5


async def resume_with(new: Any) -> Any:
    """Start a task whose argument has `cents` and an unknown field, and change the class while it waits."""

    def app_of(hint: Any) -> App:
        async def pay(ctx: Context, quote: Any) -> Any:
            await ctx.wait_for("approval")
            return quote.model_dump()

        pay.__annotations__["quote"] = hint
        (app := App()).task(pay)
        return app

    async with AppTester(app := app_of(model(cents=int))) as tester:
        task_id = await tester.start("pay", {"quote": {"cents": 500, "unknown": 1}}, user="ann")
        app.handlers.update(app_of(new).handlers)
        await tester.signal(task_id, "approval")
        return await tester.result(task_id)


async def test_a_waiting_task_does_not_lose_a_renamed_argument_field() -> None:
    """Adding a field or an alias still works."""
    with pytest.raises(TaskFailed, match="'cents' instead of 'amount'"):
        await resume_with(model(amount=(int, 0)))
    assert await resume_with(model(cents=int, note=(str, ""))) == {"cents": 500, "note": ""}
    aliased = model(amount=(int, Field(0, validation_alias=AliasChoices("amount", "cents"))))
    assert await resume_with(aliased) == {"amount": 500}
