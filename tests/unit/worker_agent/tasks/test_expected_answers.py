"""Each client offers only the answers that fit a question."""

from __future__ import annotations

import json
from enum import StrEnum
from typing import Any

import mcp_types as types
import pytest
from pydantic import BaseModel, TypeAdapter

from coordinator.api import records
from coordinator.api.v1.task_pb2 import TaskQuestion
from coordinator.api.v1.thread_pb2 import ExpectedAnswer, ThreadEvent
from coordinator.apps.threads.controls import find_control
from worker_agent.channels.model import text_of
from worker_agent.common.answers import NEEDS_FORM, find_misfit
from worker_agent.common.json_schema import options_of
from worker_agent.tasks.gateway.chat.questions import ask
from worker_agent.tasks.gateway.front_ends.runs import choose_answers
from worker_agent.tasks.gateway.mcp import messages
from worker_agent.tasks.gateway.threads import event_json


class Seat(StrEnum):
    AISLE = "aisle"
    WINDOW = "window"


class Review(BaseModel):
    approved: bool
    reason: str | None = None
    seat: Seat = Seat.AISLE


def expecting(declared: Any) -> ExpectedAnswer:
    schema = json.dumps(TypeAdapter(declared).json_schema())
    return ExpectedAnswer(schema=schema, refuses_yes=declared is not bool, refuses_no=declared is not bool)


def question_for(declared: Any) -> TaskQuestion:
    return TaskQuestion(id="go.1", signals=["go"], prompt="Which?", expects=expecting(declared))


@pytest.mark.parametrize(
    ("declared", "field_types", "content", "value"),
    [
        (bool, {}, {}, True),
        (int, {"answer": "integer"}, {"answer": 0}, 0),
        (Seat, {"answer": "string"}, {"answer": "aisle"}, "aisle"),
        (Review, {"approved": "boolean", "reason": "string", "seat": "string"}, {"approved": False}, None),
        (list[int], {"answer": "string"}, {"answer": "[7]"}, [7]),
    ],
)
def test_an_mcp_form_has_the_fields_of_the_schema(declared: Any, field_types: Any, content: Any, value: Any) -> None:
    question = question_for(declared)
    form = messages.elicitation(question)["params"]["requestedSchema"]
    assert {name: field["type"] for name, field in form["properties"].items()} == field_types
    answer = json.loads(messages.answer(question, types.ElicitResult(action="accept", content=content)).value)
    assert answer == (content if value is None else value)
    assert not find_misfit(question.expects, answer)


def test_a_text_client_offers_no_word_that_cannot_fit() -> None:
    question = question_for(Review)
    assert ask(question).endswith(NEEDS_FORM)
    question.expects.refuses_no = False
    assert "YES" not in ask(question)
    assert "Reply NO" in ask(question)
    approval = records.ThreadEvent(type="approval", text="Which?", expects=records.ExpectedAnswer(refuses_yes=True))
    assert text_of(approval) == f"Which?\n{NEEDS_FORM}"


def test_a_bare_no_is_a_message_if_there_are_no_buttons() -> None:
    assert find_control("no", turn_ids=["t"], approvals=[ThreadEvent(expects=expecting(Review))]) is None


def test_a_front_end_gets_the_schema_and_sends_its_object_unchanged() -> None:
    approval = ThreadEvent(type="approval", id="a", expects=expecting(Review))
    assert event_json("t", approval)["expects"]["schema"] == Review.model_json_schema()
    assert choose_answers([approval], {"a": {"approved": True}}) == {"a": {"approved": True}}


def test_a_pattern_that_could_be_slow_turns_off_no_other_check() -> None:
    """The owner leaves that pattern to the code that has asked."""
    schema = {"type": "object", "properties": {"code": {"type": "string", "pattern": "^(?!XX).+"}}}
    expected = ExpectedAnswer(schema=json.dumps(schema))
    assert find_misfit(expected, {"code": 7})
    assert not find_misfit(expected, {"code": "XX1"})
    assert find_misfit(expected, {"code": "XX1"}, may_backtrack=True)


@pytest.mark.parametrize("schema", [{"enum": ["tea", "jam"]}, {"oneOf": [{"const": "tea"}, {"const": "jam"}]}])
def test_a_choice_has_the_type_of_its_values(schema: dict[str, Any]) -> None:
    assert {option["type"] for option in options_of(schema)} == {"string"}
