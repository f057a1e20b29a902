"""The /v1/questions routes: list the open questions that a token may answer, and answer one."""

from __future__ import annotations

from aiohttp import web

from coordinator.api.v1.task_pb2 import ListQuestionsRequest
from coordinator.common.model.errors import Unreachable
from coordinator.common.model.findings import describe_silent
from coordinator.fleet.tasks.waits import SIGNAL_BYTES_MAX, parse_value
from worker_agent.tasks.gateway import blobs, schema
from worker_agent.tasks.gateway.responses import json_response
from worker_agent.tasks.gateway.routes import TaskRoutes, audited, parse_query


class QuestionRoutes:
    """Translates requests about questions to router calls."""

    def __init__(self, tasks: TaskRoutes) -> None:
        self._tasks = tasks

    def table(self) -> list[web.RouteDef]:
        """Return the routes to register."""
        return [web.get("/v1/questions", self._list), web.post("/v1/questions/{id}/answer", self._answer)]

    async def _list(self, request: web.Request) -> web.Response:
        token, router = await self._tasks.authorize(request, "ListQuestions")
        query = parse_query(request, schema.QuestionQuery)
        if query.user:
            with audited(request, "ListQuestions", token):
                token.scope.check(query.user)
        filters = ListQuestionsRequest(**query.model_dump())
        filters.user = query.user or token.scope.user or ""  # One user's questions need only one shard.
        page = await router.list_questions(filters, needs_all=True)
        if page.silent_shards:
            raise Unreachable(
                f"cannot list all questions: {describe_silent(page.silent_shards)}; try again, or name a user"
            )
        questions = [schema.Question.from_proto(each) for each in page.questions]
        return json_response(schema.QuestionList(questions, page.is_truncated))

    async def _answer(self, request: web.Request) -> web.Response:
        _, router = await self._tasks.authorize(request, "SignalTask")
        query = parse_query(request, schema.AnswerQuery)
        question_id = request.match_info["id"]
        value = parse_value(await blobs.read_limited(request, SIGNAL_BYTES_MAX))
        await router.answer(question_id, value, query.signal)
        return json_response(schema.AnswerAccepted(question_id))
