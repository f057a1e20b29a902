"""A stored thread gives back the app's data with its types, and cannot make the handler run anything."""

from __future__ import annotations

import operator
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypedDict

import ormsgpack
import pytest
from langchain_core.agents import AgentAction
from langchain_core.runnables import RunnablePassthrough
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, StateGraph
from openai.types import CompletionUsage
from pydantic import BaseModel
from starlette.datastructures import Address

from coordinator.client import Schedule
from coordinator.common.model.errors import InvalidRequest
from worker_agent import App, File, PermanentError
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester


class Color(Enum):
    RED = "red"


class Order(BaseModel):
    color: Color
    at: datetime


class Point(NamedTuple):
    x: int


@dataclass
class Cart:
    orders: list[Order]
    color: Color


class State(TypedDict, total=False):
    log: Annotated[list[Any], operator.add]


class Declared(State):
    runnable: RunnablePassthrough  # type: ignore[type-arg]


class WithSchedule(State):
    schedule: Schedule


class Reversing:
    def encrypt(self, plaintext: bytes) -> tuple[str, bytes]:
        return "reversed", plaintext[::-1]

    def decrypt(self, ciphername: str, ciphertext: bytes) -> bytes:
        return ciphertext[::-1]


async def stored(value: Any, serde: Any = None, state: Any = State) -> Any:
    """Put a value in a thread in one task, and return what the next task finds there."""
    builder, app, found = StateGraph(state), App(), []
    builder.add_node("put", lambda _: {"log": [value]}).add_edge(START, "put")
    graph = durable(builder.compile(serde and InMemorySaver(serde=serde)))

    @app.task()
    async def turn() -> None:
        found.append((await graph.ainvoke({"log": []}))["log"][0])

    async with AppTester(app, replay=False) as tester:
        for _ in range(2):
            await tester.run("turn", user="ann")
    return found[-1]


async def test_data_keeps_its_types_although_the_schema_does_not_name_them() -> None:
    order = Order(color=Color.RED, at=datetime(2026, 1, 1, tzinfo=UTC))
    usage = CompletionUsage(completion_tokens=1, prompt_tokens=1, total_tokens=2)
    values = [order, Cart([order], Color.RED), Color.RED, Point(1), AgentAction("tool", "input", "log"), usage]
    found = await stored(values)
    assert (found, [*map(type, found)]) == (values, [*map(type, values)])


async def test_a_class_of_a_library_must_be_declared() -> None:
    """It does not come back as a dictionary."""
    with pytest.raises(PermanentError, match=r"starlette\.datastructures\.Address.*allowed_msgpack_modules"):
        await stored(Address("host", 1))
    assert type(await stored(Address("host", 1), JsonPlusSerializer(allowed_msgpack_modules=[Address]))) is Address
    assert type(await stored(RunnablePassthrough(), state=Declared)) is RunnablePassthrough


@pytest.mark.parametrize("serde", [None, JsonPlusSerializer(), EncryptedSerializer(Reversing())])
@pytest.mark.parametrize("name", ["os.system", "subprocess.getoutput", f"{__name__}.run", "this.s"])
async def test_crafted_bytes_run_nothing(tmp_path: Path, serde: Any, name: str) -> None:
    """The serializer writes an extension value as it is, which stands for the bytes of an imported file."""
    call = ormsgpack.Ext(0, ormsgpack.packb([*name.rsplit(".", 1), f"touch {tmp_path}/ran"]))
    with pytest.raises(PermanentError, match=name):
        await stored(Cart([call], Color.RED), serde)  # type: ignore[list-item]
    assert not (tmp_path / "ran").exists()


def run(command: str) -> None:
    raise AssertionError(f"a function of the app was called with {command!r}")


async def test_a_listed_class_of_the_sdk_loads() -> None:
    serde = EncryptedSerializer(Reversing(), JsonPlusSerializer(allowed_msgpack_modules=[File]))
    value = {(1, 2): [File(b"\x89", "image/png")], "at": datetime(2026, 1, 1, tzinfo=UTC)}
    assert await stored(value, serde) == value


async def test_a_class_of_the_client_loads_if_the_schema_names_it() -> None:
    values = {field.name: None for field in fields(Schedule)}
    schedule = ormsgpack.Ext(2, ormsgpack.packb([Schedule.__module__, "Schedule", values]))
    assert type(await stored(schedule, state=WithSchedule)) is Schedule


async def test_pickle_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="pickle_fallback"):
        await stored(1, JsonPlusSerializer(pickle_fallback=True))
