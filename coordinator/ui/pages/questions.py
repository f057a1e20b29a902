"""The open questions that whoever has signed in may answer. The action "signal" of tasks.py answers them."""

from __future__ import annotations

import json
from typing import Literal, NamedTuple

from coordinator.api.records import ExpectedAnswer, ListQuestionsResponse
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.common.model.findings import describe_silent
from coordinator.ui.authority import client_for
from coordinator.ui.routing import Context, PageRoute, View
from coordinator.ui.security import User

LIST_QUESTIONS = "TaskService/ListQuestions"


class AnswerField(NamedTuple):
    """The field for the answers to a question that are neither yes nor no."""

    kind: Literal["reason", "text", "json"]
    choices: tuple[str, ...] = ()
    """The only texts that fit, if the schema lists them."""


def answer_field(expects: ExpectedAnswer) -> AnswerField | None:
    """Return the field that a question needs, or None if it takes only a yes or a no."""
    if expects.takes_reason:
        return AnswerField("reason")
    try:
        schema = json.loads(expects.schema)
    except ValueError, RecursionError:  # It has none, or an instance has written something else.
        schema = None
    match schema:
        case {"type": "boolean"}:
            return None
        case {"type": "string", "enum": [*choices]}:
            return AnswerField("text", tuple(map(str, choices)))
        case {"type": "string"}:
            return AnswerField("text")
        case _:
            return AnswerField("json")


async def _list(
    cluster: AsyncClusterClient, viewer: User, *, name: str, user: str, staff_only: bool
) -> ListQuestionsResponse:
    # Unlike other reads, this one is not shared between users, because a question can name who may answer it.
    tasks = client_for(viewer, cluster).tasks
    try:
        return await tasks.questions(name=name, user=user, staff_only=staff_only, allow_partial=True)
    except Refused as error:
        if error.reason is RefusalReason.PRECONDITION:  # The cluster is being upgraded, and is not unreachable.
            raise InvalidRequest(str(error)) from None
        raise


async def _questions(view: View) -> Context:
    # An answer to a user's question is given in that user's place, so those questions are listed only on request.
    staff_only = view.text("asked") != "anyone"
    page = await view.read(
        _list, view.cluster, view.user, name=view.text("name"), user=view.text("user"), staff_only=staff_only
    )
    return {
        "page": page,
        "staff_only": staff_only,
        "is_complete": page is not None and not page.is_truncated and not page.silent_shards,
        "answer_field": answer_field,
        "describe_silent": describe_silent,
    }


PAGES = [PageRoute("/questions", LIST_QUESTIONS, "questions.html", _questions)]
