"""The `type` of `ctx.wait_for`: which answers the wait takes, and what the handler gets of one."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

import pydantic

from coordinator.api.v1.thread_pb2 import ExpectedAnswer
from coordinator.common.model.errors import InvalidRequest
from worker_agent.common.answers import find_misfit, find_violation
from worker_agent.runtime.values.ambiguity import forbid_unknown_fields
from worker_agent.runtime.values.json_schemas import ArgumentSchemas
from worker_agent.runtime.values.payloads import decoder, first_problem


class AnswerType(NamedTuple):
    """An answer is checked like an argument of a task."""

    expects: ExpectedAnswer
    """What clients offer, and what the task's owner accepts."""
    convert: Callable[[str], Any]

    def decode(self, text: str) -> Any:
        """Return an answer from its JSON. Raises ValueError with the reason if it does not fit."""
        # The schema comes first, because pydantic alone would take "no" for False, and "5" for a number.
        misfit = find_misfit(self.expects, json.loads(text), may_backtrack=True)
        if misfit:
            raise ValueError(misfit)
        try:
            return self.convert(text)
        except pydantic.ValidationError as error:
            raise ValueError(first_problem(error)) from None


def answer_type(hint: Any) -> AnswerType:
    """Return how to check the answers of a type. Raises InvalidRequest."""
    try:
        return _build(hint)
    except pydantic.PydanticUserError, TypeError:
        raise InvalidRequest(
            f"ctx.wait_for got type={hint!r:.100}, which has no JSON form; pass a type such as str, or a model"
        ) from None


@lru_cache(1024)
def _build(hint: Any) -> AnswerType:
    described = pydantic.TypeAdapter(hint).json_schema(schema_generator=ArgumentSchemas)
    schema = json.dumps(described, ensure_ascii=False)
    takes_yes = not find_violation(schema, True)
    takes_no = not find_violation(schema, False)
    expects = ExpectedAnswer(schema=schema, refuses_yes=not takes_yes, refuses_no=not takes_no)
    return AnswerType(expects, decoder(hint, forbid_unknown_fields))
