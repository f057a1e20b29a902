"""A value does not silently come back as another class, or with a default in place of a renamed field."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from typing import Annotated, Any, Literal, TypedDict

import jsonschema_rs
import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    Discriminator,
    Field,
    Tag,
    computed_field,
    create_model,
    model_validator,
)
from pydantic.json_schema import SkipJsonSchema

from coordinator.client import InvalidArguments, InvalidRequest, TaskFailed
from worker_agent import App, Context, Step
from worker_agent.runtime.values.payloads import ResultType, task_result_decoder
from worker_agent.testing import AppTester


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
        model(day=str) | model(day=date),
        model(day=date) | model(day=str),
        model(ids=list[int]) | model(ids=set[str]),
        model(reason=Any) | DENIED,
        model(why=model(reason=str)) | model(why=DENIED),
        list.__class_getitem__(model(reason=str)) | list[DENIED],
    ],
)
def test_classes_that_look_alike_are_refused(hint: Any) -> None:
    """A parameter fails at its declaration, and a result before a typed call is submitted."""
    with pytest.raises(TypeError, match="can look the same in JSON"):
        App().task(annotated({"value": hint}))
    with pytest.raises(InvalidRequest, match="can look the same in JSON"):
        task_result_decoder("decide", hint)


@pytest.mark.parametrize("other", [model(), model(reason=int), model(reason=str, kind=Literal["approved"])])
def test_classes_that_differ_are_told_apart(other: Any) -> None:
    """A field or its type is enough."""
    App().task(annotated({"value": other | DENIED}))
    assert task_result_decoder("decide", other | DENIED)('{"reason":"fraud"}') == DENIED("fraud")


def test_a_type_of_a_library_is_usable() -> None:
    """It contains classes that overlap, so only its values are checked."""
    from openai.types.responses import ResponseInputItem

    App().task(annotated({"value": ResponseInputItem}))


def test_a_renamed_field_does_not_take_its_default() -> None:
    """This holds for the results of steps and of tasks, at any depth."""
    hint, text = model(quotes=list.__class_getitem__(model(amount=(int, 0)))), '{"quotes":[{"cents":500}]}'
    with pytest.raises(ValueError, match="'cents', but the code has 'amount' instead"):
        ResultType.of(annotated({"return": hint})).decode(text)
    with pytest.raises(InvalidRequest, match="'cents', but the code has 'amount' instead"):
        task_result_decoder("quote", hint)(text)


@pytest.mark.parametrize("text", ['{"amount":5}', '{"amount":5,"note":"","old":1}', '{"cents":5}'])
def test_fields_may_be_added_removed_or_aliased(text: str) -> None:
    """None of these loses a value that the new code wants."""
    hint = model(amount=(int, Field(0, validation_alias=AliasChoices("amount", "cents"))), note=(str, ""))
    assert task_result_decoder("quote", hint)(text).amount == 5


async def resume_with(new: Any) -> Any:
    """Start a task whose argument has `cents`, and change the class while it waits."""

    def app_of(hint: Any) -> App:
        async def pay(ctx: Context, quote: Any) -> Any:
            await ctx.wait_for("approval")
            return quote.model_dump()

        pay.__annotations__["quote"] = hint
        (app := App()).task(pay)
        return app

    async with AppTester(app := app_of(model(cents=int))) as tester:
        task_id = await tester.start("pay", {"quote": {"cents": 500}}, user="ann")
        app.handlers.update(app_of(new).handlers)
        await tester.signal(task_id, "approval")
        return await tester.result(task_id)


async def test_a_waiting_task_does_not_lose_a_renamed_argument_field() -> None:
    """Adding a field or an alias still works."""
    with pytest.raises(TaskFailed, match=r"quote.cents.*AliasChoices"):
        await resume_with(model(amount=(int, 0)))
    assert await resume_with(model(cents=int, note=(str, ""))) == {"cents": 500, "note": ""}
    aliased = model(amount=(int, Field(0, validation_alias=AliasChoices("amount", "cents"))))
    assert await resume_with(aliased) == {"amount": 500}


class Quote(BaseModel):
    """A misspelt field would leave this one at its default."""

    amount: int = 0


class Discounted(Quote):
    """Has a field that its base class lacks."""

    percent: int = 10


class Withdrawn(Quote):
    """Differs only in its class."""


class Totalled(Quote):
    """Writes a field that it does not read."""

    @computed_field
    def total(self) -> int:
        return 2 * self.amount


class Migrated(Quote):
    """Reads a field that it does not declare."""

    @model_validator(mode="before")
    @classmethod
    def convert(cls, value: dict[str, int]) -> dict[str, int]:
        return {"amount": 100 * value["dollars"]} if "dollars" in value else value


class Partial(Quote, extra="ignore"):
    """Asks for pydantic's default."""


class Row(TypedDict, total=False):
    """A plain dictionary at run time."""

    amount: int


@dataclass
class Counted:
    """Pydantic does not read this field."""

    count: int = field(default=0, init=False)


def handler_of(hint: Any) -> Any:
    (app := App()).task(annotated({"value": model(inner=hint)}))
    return app.handlers["function"]


@pytest.mark.parametrize("hint", [Quote, Totalled, Migrated, Row, make_dataclass("Plain", [("amount", int, 0)])])
def test_an_unknown_nested_field_is_refused(hint: Any) -> None:
    """It may be a typo, or come from a queued task or a schedule that is older than a rename."""
    with pytest.raises(InvalidArguments, match="cents"):
        handler_of(hint).decode('{"value":{"inner":{"cents":500}}}')


@pytest.mark.parametrize(
    ("hint", "fields"),
    [
        (Totalled, {"amount": 500, "total": 1000}),
        (model(amount=SkipJsonSchema[int]), {"amount": 500}),
        (make_dataclass("Hidden", [("amount", SkipJsonSchema[int])]), {"amount": 500}),
        (Migrated, {"dollars": 5}),
        (Partial, {"amount": 500, "other": 1}),
        (model(amount=(int, Field(0, validation_alias=AliasChoices("amount", "cents")))), {"cents": 500}),
    ],
)
def test_a_model_may_take_more_than_its_fields(hint: Any, fields: dict[str, int]) -> None:
    """The dispatcher's schema agrees with the handler."""
    handler, arguments = handler_of(hint), {"value": {"inner": fields}}
    jsonschema_rs.validate(arguments, json.loads(handler.definition.arguments_schema))
    assert handler.decode(json.dumps(arguments))["value"].inner == hint(amount=500)


ORDER, COUNTED = model(quote=Quote), model(counted=Counted)(counted=Counted())
COUNTED.counted.count = 3
POSITIVE, SMALL = create_model("Positive", x=(int, Field(gt=0))), create_model("Small", x=(int, Field(lt=9)))
SCALED = model(cents=Annotated[int, AfterValidator(lambda dollars: 100 * dollars)])
CHANGED = [
    (Quote, Withdrawn(), "Withdrawn would be read as Quote"),
    (dict[str, list[Quote]], {"a": [Quote(), Withdrawn()]}, "Withdrawn would be read as Quote"),
    (ORDER, ORDER(quote=Withdrawn()), "Withdrawn would be read as Quote"),
    (SCALED, SCALED(cents=1), "cents would be read as another value"),
    (POSITIVE | SMALL, SMALL(x=1), "Small would be read as Positive"),
]


async def result_of(hint: Any, value: Any) -> Any:
    async def give() -> Any:
        return value

    give.__annotations__["return"] = hint
    task = (app := App()).task(give)
    async with AppTester(app) as tester:
        return await tester.run(task)


@pytest.mark.parametrize(
    ("hint", "value", "problem"),
    [*CHANGED, (Quote, Discounted(), "Discounted would be"), (type(COUNTED), COUNTED, "count would lose its value")],
)
async def test_a_result_does_not_come_back_changed(hint: Any, value: Any, problem: str) -> None:
    """Only the handler's process knows what was returned."""
    with pytest.raises(InvalidRequest, match=problem):
        await result_of(hint, value)


@pytest.mark.parametrize(
    ("hint", "value"), [(Quote | Discounted, Discounted()), (Totalled, Totalled()), (Row, {"amount": 1, "more": 2})]
)
async def test_a_result_keeps_its_class_and_fields(hint: Any, value: Any) -> None:
    """Naming the subclass is enough."""
    assert await result_of(hint, value) == value


@pytest.mark.parametrize(("hint", "value", "problem"), CHANGED)
async def test_an_argument_does_not_arrive_changed(hint: Any, value: Any, problem: str) -> None:
    """Each caller that has the function finds out before a task exists."""
    child = (app := App()).task(annotated({"value": hint}))

    @app.task
    async def parent(ctx: Context) -> None:
        with pytest.raises(InvalidArguments, match=problem):
            await ctx.call(child, {"value": value})
        with pytest.raises(InvalidArguments, match=problem):
            await ctx.schedule("later", child, {"value": value}, every_s=60)

    async with AppTester(app) as tester:
        await tester.run(parent, user="ann")
        with pytest.raises(InvalidArguments, match=problem):
            await tester.run(child, {"value": value})


@dataclass
class Doubled:
    """Derives a field."""

    count: int
    twice: int = field(init=False)

    def __post_init__(self) -> None:
        self.twice = 2 * self.count


WRITTEN = model(cents=(int, Field(0, serialization_alias="totalCents")))
READ = model(cents=(int, Field(validation_alias="totalCents")))


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (WRITTEN, WRITTEN(cents=5)),
        (READ, READ(totalCents=5)),
        (Annotated[Annotated[Quote, Tag("a")] | Annotated[Withdrawn, Tag("b")], Discriminator(lambda _: "a")], Quote()),
        (Doubled, Doubled(2)),
        (str | Iterable[Row], "as in a model client's messages"),
        (str | Iterable[Row], [{"amount": 1}]),
    ],
)
async def test_a_value_is_read_as_it_was_written(hint: Any, value: Any) -> None:
    """Pydantic alone would not do that for these types."""

    async def echo(value: Any) -> Any:
        return value

    echo.__annotations__ = {"value": hint, "return": hint}
    task = (app := App()).task(echo)
    async with AppTester(app) as tester:
        assert await tester.run(task, {"value": value}) == value


async def test_a_result_may_have_keys_that_its_type_restores() -> None:
    assert await result_of(dict[int, int], {1: 2}) == {1: 2}


async def test_a_nested_subclass_is_refused_without_a_type_hint_too() -> None:
    """State, signals and calls by name use the same encoding."""
    with pytest.raises(InvalidRequest, match="'percent' would be lost"):
        await result_of(Any, ORDER(quote=Discounted()))


async def test_the_tester_takes_what_a_dispatcher_takes() -> None:
    """That includes a parameter's old name, but not a number in a string."""
    (app := App()).task(annotated({"value": Annotated[int, Field(validation_alias=AliasChoices("value", "old"))]}))
    async with AppTester(app) as tester:
        await tester.run("function", {"old": 5})
        with pytest.raises(InvalidArguments, match="integer"):
            await tester.run("function", {"value": "5"})


async def test_the_model_of_a_recorded_step_can_change() -> None:
    """The guide's recipe for a renamed and a new field does not repeat the step."""
    paid: list[Any] = []

    def charge(quote: Any) -> None:
        paid.append(quote)

    @(app := App()).task
    async def pay(ctx: Context) -> None:
        await ctx.step(Step("charge", inputs=[]), charge, quote)
        await ctx.wait_for("receipt")

    async with AppTester(app) as tester:
        quote = model(cents=int)(cents=5)
        task_id = await tester.start(pay, user="ann")
        note = str | None, Field(None, exclude_if=lambda value: value is None)
        quote = model(amount=(int, Field(serialization_alias="cents")), note=note)(amount=5)
        await tester.signal(task_id, "receipt")
        await tester.result(task_id)
    assert len(paid) == 1
