"""What a step or a cache loader returns keeps its types. tests/property/test_step_values.py tries many more values."""

import json
import math
import sys
import threading
from collections import namedtuple
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from http import HTTPStatus
from types import MappingProxyType
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, HttpUrl, SecretStr

from coordinator.common.model.errors import InvalidRequest
from tests.unit.worker_agent.sdk.test_replay import Crash, crash_once, retried, run, serve
from worker_agent import Context, Step
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.values.payloads import ResultType

OSLO = ZoneInfo("Europe/Oslo")


@dataclass
class Order:
    total: Decimal
    notes: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.notes.append("checked")


class Visit(BaseModel):
    day: date


def returning(value: Any, hint: Any = Any) -> Any:
    def function() -> Any:
        return value

    function.__annotations__["return"] = hint
    return function


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        ([{"total": Decimal("1.50"), "at": datetime(2026, 1, 1, tzinfo=UTC)}], list[dict[str, Any]]),
        ({"mean": math.nan, "best": -math.inf}, dict[str, float]),
        ({1: "a", (2, 3): "b"}, dict),
        ({(1, 2), (3, 4)}, set),
        (datetime(2026, 10, 25, 2, 30, tzinfo=OSLO, fold=1), datetime),
        (b"\xff", str | bytes),
        ("half an emoji \ud83d", str),
        (None, int),
        (Order(Decimal(5)), Order),
        ([HTTPStatus.OK, HttpUrl("https://example.com"), Visit(day=date(2026, 1, 1))], list),
    ],
    ids=ascii,
)
@pytest.mark.parametrize("is_annotated", [False, True])
async def test_a_result_is_the_same_in_every_attempt(value: Any, hint: Any, is_annotated: bool) -> None:
    """So is a cached one."""
    seen = []

    async def handler(ctx: Context) -> None:
        function = returning(value, hint if is_annotated else Any)
        seen.append(await ctx.step(Step("s", inputs=[]), function))
        seen.append(await ctx.cache.get_or_load("key", function))
        crash_once(ctx)

    async with serve(handler, replay=False) as tester:
        await retried(tester)
    assert list(map(repr, seen)) == [repr(value)] * 4


def test_a_subclass_that_cannot_be_found_again_comes_back_as_its_base() -> None:
    """A database's driver creates the classes of its rows."""
    Row = namedtuple("Row", "id due")
    row = Row(1, timedelta(1))
    _, restored = ResultType.of(returning(None)).store([row, MappingProxyType({1: 2})], "it", 1_000)
    assert repr(restored) == repr([(1, timedelta(1)), {1: 2}])


async def test_a_dictionary_keeps_its_attribute_access() -> None:
    """Older Stripe clients return such objects. Their other attributes are not stored."""

    class Resource(dict[str, Any]):
        api_key = "secret"

        def __getattr__(self, name: str) -> Any:
            return self[name]

    async def handler(ctx: Context) -> Any:
        charge = await ctx.step(
            Step("charge", inputs=[]), lambda: Resource(id="ch_1", refunds=[Resource(amount=Decimal(5))])
        )
        assert (charge.id, charge["id"], charge.refunds[0].amount) == ("ch_1", "ch_1", Decimal(5))
        assert not hasattr(charge, "api_key")
        charge.id = "ch_2"
        crash_once(ctx)
        return charge

    assert await retried(serve(handler)) == {"id": "ch_2", "refunds": [{"amount": "5"}]}


def local_object() -> object:
    class Local(Enum):
        ONLY = 1

    return Local.ONLY


def circular() -> list[Any]:
    items: list[Any] = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"rows": [1, threading.Event()]}, r"its item \['rows'\]\[1\] has the type Event, which is not data; convert"),
        (SecretStr("x"), "it has the type SecretStr"),
        (iter([1]), "it has the type list_iterator"),
        (local_object(), "it has the type .*Local, which a replay could not find; define"),
        (circular(), "it contains itself"),
    ],
)
async def test_what_cannot_be_stored_is_named(value: Any, message: str) -> None:
    """The error says which item it is, and what to do."""
    with pytest.raises(InvalidRequest, match=f"cannot store the result of step 's': {message}"):
        await run(serve(lambda ctx: ctx.step(Step("s", inputs=[]), returning(value))))


@pytest.mark.parametrize(
    ("text", "hint", "value"),
    [
        ('"1.50"', Any, "1.50"),
        ('"1.50"', Decimal, Decimal("1.50")),
        ('{"1":"/w=="}', dict[int, bytes], {1: b"\xff"}),
        ('{"$models":null,"value":{"$models":1}}', Any, {"$models": 1}),
        (
            f'{{"$models":{{"0":["model_json","{__name__}:Visit"]}},"value":[{{"day":"2026-01-01"}}]}}',
            Any,
            [Visit(day=date(2026, 1, 1))],
        ),
        *(
            (json.dumps({"$models": shape, "value": {"day": "2026-01-01"}}), Any, Visit(day=date(2026, 1, 1)))
            for shape in (
                ["model", f"{__name__}:Visit", {"day": "date"}, ["day"], [], []],
                ["model_json", f"{__name__}:Visit"],
            )
        ),
        ('{"$models":["tuple",{"0":"Decimal"}],"value":["1.50"]}', Any, (Decimal("1.50"),)),
    ],
)
def test_stored_results_stay_readable(text: str, hint: Any, value: Any) -> None:
    """Tasks that are under way have them in their journals."""
    assert ResultType.of(returning(None, hint)).decode(text) == value


@pytest.mark.parametrize("name", ["subprocess:Popen", "os:system", "this:s"])
@pytest.mark.parametrize("tag", ["dataclass", "enum", "namedtuple", "url"])
def test_stored_text_can_name_only_a_loaded_data_class(tag: str, name: str) -> None:
    """It may come from a user's imported file."""
    with pytest.raises(ValueError, match="is not loaded"):
        ResultType.of(returning(None)).decode(f'{{"$models":["{tag}","{name}",null],"value":"true"}}')


async def test_a_deployment_may_add_a_field_but_not_rename_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """A renamed field would take its default. The task is paused instead, and the cache misses."""

    def deploy(*fields: Any) -> Any:
        kind = make_dataclass("Order", fields)
        kind.__module__ = __name__
        monkeypatch.setattr(sys.modules[__name__], "Order", kind)
        return kind

    async def handler(ctx: Context) -> Any:
        cached.append(await ctx.cache.get_or_load("order", lambda: Order(Decimal(ctx.attempt))))
        order = await ctx.step("order", lambda: Order(Decimal(5)))
        crash_once(ctx)
        return vars(order)

    cached: list[Any] = []
    deploy("total")
    async with serve(handler, replay=False) as tester:
        with pytest.raises(Crash):
            await run(tester)
        renamed = deploy(("amount", Decimal, Decimal(0)))
        with pytest.raises(NonDeterministic, match="'total', but the code has 'amount' instead"):
            await run(tester)
        assert cached[-1] == renamed(Decimal(2))
        deploy("total", ("note", str, "none"))
        assert await run(tester) == {"total": "5", "note": "none"}


async def test_an_annotation_restores_a_local_class_unless_it_loses_data() -> None:
    """The class has no `__eq__`, so its attributes are compared."""

    @dataclass(eq=False)
    class Item:
        price: Any

    hint = dict[str, list[Item]]

    async def handler(ctx: Context) -> Any:
        stock = await ctx.step(Step("stock", inputs=[]), returning({"oslo": [Item(5)]}, hint))
        crash_once(ctx)
        return stock["oslo"][0].price

    async def lossy(ctx: Context) -> None:
        await ctx.step(Step("stock", inputs=[]), returning({"oslo": [Item(Decimal(5))]}, hint))

    assert await retried(serve(handler)) == 5
    with pytest.raises(InvalidRequest, match="define that class at the top level"):
        await run(serve(lossy))
