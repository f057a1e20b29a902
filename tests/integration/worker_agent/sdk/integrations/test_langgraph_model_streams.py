"""A node that streams from a chat model has its prompt corrected after a refusal, unless the reply has begun."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage, HumanMessage
from langchain_core.outputs import ChatGenerationChunk, ChatResult

from tests.integration.worker_agent.sdk.integrations.test_langgraph import Log, build, serve
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester

pytestmark = pytest.mark.full

each_method = pytest.mark.parametrize("method", ["astream", "stream"])
REASONING = {"type": "thinking", "thinking": "A greeting.", "signature": "of another key"}
PROMPT = [HumanMessage("hi"), AIMessage([REASONING, {"type": "text", "text": "hello"}]), HumanMessage("and now?")]


class BadRequest(Exception):
    status_code = 400


class Model(BaseChatModel):
    """Sends its first chunk, and then fails if the prompt has reasoning."""

    first_chunk: AIMessageChunk
    requests: int = 0

    @property
    def _llm_type(self) -> str:
        return "fake"

    def _generate(self, *args: Any, **options: Any) -> ChatResult:
        raise NotImplementedError

    def _stream(self, messages: list[BaseMessage], *args: Any, **options: Any) -> Iterator[ChatGenerationChunk]:
        self.requests += 1
        yield ChatGenerationChunk(message=self.first_chunk.model_copy())
        if "signature" in str(messages):
            raise BadRequest("invalid signature")
        yield ChatGenerationChunk(message=AIMessageChunk(content="done"))


def serve_model(model: Model, method: str) -> AppTester:
    async def astream(_: Log) -> Log:
        return {"log": [chunk.content async for chunk in model.astream(PROMPT) if chunk.content]}

    def stream(_: Log) -> Log:
        return {"log": [chunk.content for chunk in model.stream(PROMPT) if chunk.content]}

    return serve(durable(build(astream if method == "astream" else stream)))


@each_method
async def test_a_refused_prompt_is_corrected_and_later_ones_in_advance(method: str) -> None:
    model = Model(first_chunk=AIMessageChunk(content=""))
    async with serve_model(model, method) as tester:
        assert await tester.run("turn", {"thread": "a"}, user="ann") == ["in", "done"]
        assert model.requests == 2
        assert await tester.run("turn", {"thread": "b"}, user="ann") == ["in", "done"]
        assert model.requests == 3


@each_method
@pytest.mark.parametrize(
    "first_chunk",
    [
        AIMessageChunk(content="Half a"),
        AIMessageChunk(content="", tool_call_chunks=[{"name": "pay", "args": '{"usd": 5}', "id": "c", "index": 0}]),
    ],
)
async def test_a_reply_that_has_begun_is_not_requested_again(method: str, first_chunk: AIMessageChunk) -> None:
    """The node would join the chunks of both replies."""
    model = Model(first_chunk=first_chunk)
    async with serve_model(model, method) as tester:
        with pytest.raises(BadRequest):
            await tester.run("turn", user="ann")
    assert model.requests == 1
