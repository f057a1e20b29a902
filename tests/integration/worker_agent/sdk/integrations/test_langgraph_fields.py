"""A deployment that changes the fields of a graph's state erases none of them."""

import sys
from collections import deque
from dataclasses import dataclass, field
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from pydantic import AliasChoices, BaseModel, Field

from coordinator.client import TaskFailed
from tests.integration.worker_agent.sdk.integrations.test_langgraph import answer_all
from worker_agent import App
from worker_agent.errors import NonDeterministic
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester

Mobile = Annotated[str, Field(validation_alias=AliasChoices("mobile", "phone"))]
PAUSE = r"'phone', but the code has 'mobile' instead.*AliasChoices\(\"mobile\", \"phone\"\)"


class Site:
    """An app with one graph, which `deploy` replaces. Its nodes write `first`, ask, and write what `last` returns."""

    def __init__(self, *, is_nested: bool = False) -> None:
        self.seen: Any = None
        self._is_nested = is_nested
        app = App()

        @app.task
        async def turn() -> None:
            await self._graph.ainvoke({"visits": 1}, {"configurable": {"thread_id": "t"}})

        self.tester = AppTester(app)

    def deploy(self, schema: Any, first: Any = None, last: Any = lambda _: None) -> None:
        def finish(state):  # type: ignore[no-untyped-def]  # LangGraph would take a hint for a schema.
            self.seen = dict(state)
            return last(self.seen)

        def ask(_):  # type: ignore[no-untyped-def]
            interrupt("go?", response_schema=bool)

        builder: Any = StateGraph(schema)
        builder.add_sequence([("first", lambda _: first), ask, finish])
        graph = builder.add_edge(START, "first").compile()
        if self._is_nested:
            graph = StateGraph(Visits).add_node("inner", graph).add_edge(START, "inner").compile()
        self._graph = durable(graph)

    async def start(self, task_id: str = "1") -> None:
        await self.tester.start("turn", user="ann", task_id=task_id)

    async def finish(self, task_id: str = "1") -> None:
        await answer_all(self.tester, task_id, lambda _: True)
        await self.tester.result(task_id)


class Visits(TypedDict, total=False):
    visits: int


class Before(Visits, total=False):
    phone: str


class Renamed(Visits, total=False):
    mobile: str


class Aliased(Visits, total=False):
    mobile: Mobile


class RenamedModel(BaseModel):
    visits: int = 0
    mobile: str = ""


class AliasedModel(BaseModel):
    visits: int = 0
    mobile: Mobile = ""


class RemovedModel(RenamedModel):
    __removed_fields__ = ("phone",)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("renamed", "remedy", "mobile"),
    [(Renamed, Aliased, "555"), (RenamedModel, AliasedModel, "555"), (RenamedModel, RemovedModel, "")],
)
async def test_a_renamed_field_pauses_until_it_is_declared(
    renamed: Any, remedy: Any, mobile: str, is_nested: bool
) -> None:
    site = Site(is_nested=is_nested)
    async with site.tester:
        site.deploy(Before, {"phone": "555"})
        await site.start()
        site.deploy(renamed)
        with pytest.raises(TaskFailed, match=PAUSE):
            await site.finish()
        site.deploy(remedy)
        await site.tester.run("turn", user="ann", task_id="1")
        assert site.seen == {"visits": 1, "mobile": mobile}


async def test_a_renamed_field_pauses_the_next_turn_too() -> None:
    site = Site()
    async with site.tester:
        site.deploy(Before, {"phone": "555"})
        await site.start()
        await site.finish()
        site.deploy(Renamed)
        with pytest.raises(NonDeterministic, match=PAUSE):
            await site.tester.run("turn", user="ann")
        site.deploy(Aliased)
        for task_id in "23":
            await site.start(task_id)
            await site.finish(task_id)
            assert site.seen == {"visits": 1, "mobile": "555"}


async def test_an_added_field_survives_a_rollback() -> None:
    """The older schema has a field that no node has written, which is no sign of a rename."""

    class Both(Before, Renamed):
        pass

    site = Site()
    async with site.tester:
        site.deploy(Both, {"phone": "555"})
        await site.start()
        site.deploy(Renamed)
        await site.finish()
        await site.start("2")
        site.deploy(Both)
        await site.finish("2")
        assert site.seen == {"visits": 1, "phone": "555"}


# Objects in the state


class Holder(Visits, total=False):
    contacts: list[Any]


def define(monkeypatch: pytest.MonkeyPatch, base: str, **hints: Any) -> Any:
    """Define this module's class `Contact` anew."""
    namespace = {"__annotations__": hints, "__module__": __name__, **dict.fromkeys(hints, "")}
    kind = type("Contact", (BaseModel,), namespace) if base == "model" else dataclass(type("Contact", (), namespace))
    monkeypatch.setattr(sys.modules[__name__], "Contact", kind, raising=False)
    return kind


@dataclass
class Box:
    content: Any


@pytest.mark.parametrize("base", ["model", "dataclass"])
async def test_a_renamed_field_of_an_object_pauses_until_it_is_declared(
    base: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site()
    async with site.tester:
        site.deploy(Holder, {"contacts": [Box(deque([define(monkeypatch, base, phone=str)(phone="555")]))]})
        await site.start()
        define(monkeypatch, base, mobile=str)
        with pytest.raises(TaskFailed, match=PAUSE):
            await site.finish()
        define(monkeypatch, base, mobile=Mobile)
        await site.tester.run("turn", user="ann", task_id="1")
        assert site.seen["contacts"][0].content[0].mobile == "555"


@pytest.mark.parametrize("base", ["model", "dataclass"])
async def test_an_objects_added_field_survives_a_rollback(base: str, monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site()
    async with site.tester:
        newer = define(monkeypatch, base, name=str, phone=str)
        site.deploy(Holder, {"contacts": [newer(name="Ann", phone="1"), Box(newer(name="Bob", phone="2"))]})
        await site.start()

        older = define(monkeypatch, base, name=str)
        site.deploy(Holder, last=lambda state: {"contacts": [older(name="Cid"), *reversed(state["contacts"])]})
        await site.finish()
        assert site.seen["contacts"][0] == older(name="Ann")

        newer = define(monkeypatch, base, name=str, phone=str)
        site.deploy(Holder)
        await site.start("2")
        await site.finish("2")
        expected = [newer(name="Cid"), Box(newer(name="Bob", phone="2")), newer(name="Ann", phone="1")]
        assert site.seen["contacts"] == expected


@dataclass
class Counter:
    count: int = field(init=False, default=0)


async def test_a_dataclass_keeps_a_field_that_its_constructor_does_not_take() -> None:
    counter = Counter()
    counter.count = 5
    site = Site()
    async with site.tester:
        site.deploy(Holder, {"contacts": [counter]})
        await site.start()
        await site.finish()
        assert site.seen["contacts"] == [counter]
