"""Fuzz the submission path for cost: whatever is judged cheap must be cheap for both validators."""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, Json

from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.common.model.errors import InvalidArguments
from coordinator.fleet.tasks.schemas import compile_schema
from worker_agent.common.argument_cost import is_cheap
from worker_agent.sdk.handler import Handler
from worker_agent.tasks.rpc.arguments.schema import find_problem

CPU_S_MAX = 0.5
"""25 times the budget. The attacks take from seconds to years."""


class Left(BaseModel):
    a: Left | Right | None = None


class Right(BaseModel):
    a: Left | Right | None = None
    b: int = 0


class Message(BaseModel):
    role: Annotated[str, Field(pattern="^[a-z]{1,16}$")]
    text: str | None


def handler_of(hint: Any) -> Handler:
    def function(value: Any) -> None: ...

    function.__annotations__["value"] = hint
    return Handler(function, TaskDefinition(name="job"))


HINTS = [
    *(Any, set[int], set[float], set[tuple[int, int]], set[UUID], dict[int, int], dict[str, set[int]], Left | Right),
    *(list[str] | None, list[Message] | list[Left], Json[set[int]], re.Pattern),
    list[Annotated[float, Field(multiple_of=0.3)]],
    list[Annotated[Decimal, Field(multiple_of=3)]],
    Annotated[str, Field(pattern=re.compile(r"^(a+)+$"))],
    Annotated[str, Field(pattern=re.compile(r"^(?=a)(a|aa)*\1$"))],
    Annotated[str, Field(pattern=r"((a|b){30}){30}c")],
]
HANDLERS = [handler_of(hint) for hint in HINTS]
ITEMS: list[Callable[[int], str]] = [
    str,
    lambda index: str(2**62 + index),
    lambda index: str(index * sys.hash_info.modulus),
    lambda index: f"[{2**64 + index}, 1]",
    lambda index: f"{index + 1}e300",
    lambda index: "9" * 4_000,
    lambda index: '"1e999999"',
    lambda index: f'"{UUID(int=index * sys.hash_info.modulus)}"',
    lambda index: "{}",
]


@st.composite
def values(draw: st.DrawFn) -> str:
    """Return JSON text of a shape that some validator is slow at."""
    count, item = int(1.5 ** draw(st.integers(0, 24))), draw(st.sampled_from(ITEMS))
    count = min(count, 500_000 // len(item(count)))
    array = "[" + ",".join(map(item, range(count))) + "]"
    keys = "{" + ",".join(f'"{index * sys.hash_info.modulus}":0' for index in range(count)) + "}"
    hidden = f'{{"a": {array}, "a": []}}'
    nested = '{"a":' * count + "1" + "}" * count
    return draw(st.sampled_from([array, keys, hidden, nested, json.dumps(array), f'"{"a" * 30 * count}!"']))


@settings(max_examples=settings().max_examples // 3)
@given(values())
def test_cheap_arguments_are_cheap(value: str) -> None:
    """The estimate is quick, and so is every validation that it allows on an event loop."""
    text = f'{{"value": {value}}}'
    for hint, handler in zip(HINTS, HANDLERS, strict=True):
        schema = handler.definition.arguments_schema
        is_linear, started_s = compile_schema(schema, False), time.thread_time()
        if is_linear and is_cheap(schema, text):
            find_problem(schema, text, may_backtrack=False)
        if handler.is_cheap(text):
            with suppress(InvalidArguments):
                handler.decode(text)
        assert time.thread_time() - started_s < CPU_S_MAX, hint


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (str | None, "Hello, world. " * 10_000),
        (list[Message], [{"role": "user", "text": "Hello. " * 100}] * 100),
        (list[float], [0.5] * 1_536),
        (set[str], [f"tag{index}" for index in range(100)]),
        (dict[str, Any], {f"key{index}": [1, 2] for index in range(100)}),
    ],
    ids=range(5),
)
def test_ordinary_arguments_need_no_other_process(hint: Any, value: object) -> None:
    """Prompts, conversations, embeddings and tags are validated in place."""
    assert handler_of(hint).is_cheap(json.dumps({"value": value}))
