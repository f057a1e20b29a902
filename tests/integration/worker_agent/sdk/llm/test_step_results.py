"""A step returns the types of the providers' SDKs and other pydantic models, also in a replay."""

import json
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, cast

import anthropic
import numpy as np
import openai
import pydantic
import pytest
from aiohttp import web
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage

from tests.integration.worker_agent.sdk.llm.conftest import Tasks
from tests.integration.worker_agent.sdk.llm.test_other_clients import CHAT, CLAUDE, MESSAGE, RESPONSE
from tests.support.servers.llm import Provider
from worker_agent import App, Context, Step, current_context
from worker_agent.runtime.values.payloads import ResultType
from worker_agent.testing import AppTester


class City(pydantic.BaseModel):
    name: str


class Visit(pydantic.BaseModel):
    city: City
    at: datetime


OSLO = '{"name": "Oslo"}'
COMPLETION = {"choices": [{"message": {"content": OSLO, "own": [1]}, "finish_reason": "unheard of"}]}
OUTPUT = RESPONSE | {"output": [{"type": "message", "content": [{"type": "output_text", "text": OSLO}]}]}
BLOCKS = MESSAGE | {"content": [{"type": "text", "text": OSLO}, {"type": "tool_use", "name": "a", "input": {"b": 1}}]}
EMBEDDING = {"data": [{"embedding": [0.5], "index": 0}]}
CALLS: dict[str, tuple[Callable[[Any], Any], dict[str, Any], dict[str, Any]]] = {
    "chat": (lambda client: client.chat.completions.create, CHAT, COMPLETION),
    "chat.parse": (lambda client: client.chat.completions.parse, CHAT | {"response_format": City}, COMPLETION),
    "responses": (lambda client: client.responses.create, {"model": "m", "input": "hi"}, OUTPUT),
    "responses.parse": (
        lambda client: client.responses.parse,
        {"model": "m", "input": "hi", "text_format": City},
        OUTPUT,
    ),
    "embeddings": (lambda client: client.embeddings.create, {"model": "m", "input": "hi"}, EMBEDDING),
    "messages": (lambda client: client.messages.create, CLAUDE, BLOCKS),
    "messages.parse": (lambda client: client.messages.parse, CLAUDE | {"output_format": City}, BLOCKS),
}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("name", CALLS)
async def test_a_client_method_is_a_step(tasks: Tasks, provider: Provider, name: str, is_async: bool) -> None:
    """The result equals that of a direct call, although the reply lacks fields and has unknown ones."""
    kinds = (anthropic.Anthropic, anthropic.AsyncAnthropic) if "mess" in name else (openai.OpenAI, openai.AsyncOpenAI)
    method, request, reply = CALLS[name]
    provider.script += [web.json_response(reply, headers={"x-request-id": "r", "request-id": "r"}) for _ in range(2)]
    client: Any = kinds[is_async](base_url=provider.url, api_key="own")
    direct = await tasks.call(lambda: method(client)(**request))
    for _ in range(2):
        result = await tasks.call_and_crash(
            lambda: current_context().step(Step("m", inputs=[]), method(client), **request)
        )
        assert (result, result.to_dict(warnings=False)) == (direct, direct.to_dict(warnings=False))
        assert getattr(result, "_request_id", "") == getattr(direct, "_request_id", "")
    assert len(provider.requests) == 2
    await client.close() if is_async else client.close()


MESSAGES = [
    HumanMessage("hi"),
    AIMessage("", tool_calls=[{"name": "a", "args": {}, "id": "1"}]),
    ToolMessage("done", tool_call_id="1", artifact=Visit(city=City(name="Oslo"), at=datetime(2026, 1, 1, tzinfo=UTC))),
]
del MESSAGES[0].name  # As LiteLLM does with empty fields.


def annotated() -> dict[str, list[BaseMessage]]:
    return {"messages": MESSAGES}


def vague() -> dict[str, Any]:
    return {"messages": MESSAGES}


@pytest.mark.parametrize("function", [annotated, vague, lambda: {"messages": MESSAGES}])
async def test_models_keep_their_classes(tasks: Tasks, function: Callable[[], Any]) -> None:
    """It does not matter what the annotation says about them."""
    for _ in range(2):
        assert await tasks.call_and_crash(lambda: current_context().step(Step("m", inputs=[]), function)) == {
            "messages": MESSAGES
        }


def test_stored_data_cannot_name_a_class() -> None:
    """Data that looks like a stored model stays data, and a stored name loads nothing."""
    kind = ResultType.of(lambda: None)
    text, _ = kind.store(City(name="Oslo"), "it", 1_000)
    assert kind.store(json.loads(text), "it", 1_000)[1] == json.loads(text)
    for name in ("this:s", "subprocess:Popen"):
        with pytest.raises(ValueError, match="is not loaded"):
            kind.decode(text.replace(f"{__name__}:City", name))
    with pytest.raises(ValueError, match="has the field 'title', but the code has 'name'"):
        kind.decode(text.replace('"name"', '"title"'))


@pytest.mark.full
async def test_a_new_process_restores_a_reply(tasks: Tasks, provider: Provider) -> None:
    """A replay skips the lambda that made the call, so the app has only imported the SDK."""
    texts = []
    for name, (method, request, reply) in CALLS.items():
        provider.script.append(web.json_response(reply))
        kind = anthropic.AsyncAnthropic if "mess" in name else openai.AsyncOpenAI
        async with kind(base_url=provider.url, api_key="own") as client:
            result = await method(client)(**request)
        texts.append(ResultType.of(lambda: None).store(result, "it", 100_000)[0].replace(__name__, "__main__"))
    code = """import sys, anthropic, openai, pydantic
from worker_agent.runtime.values.payloads import ResultType
class City(pydantic.BaseModel): name: str
for text in sys.argv[1:]: ResultType.of(lambda: None).decode(text)"""
    subprocess.run([sys.executable, "-c", code, *texts], check=True, timeout=60)  # noqa: ASYNC221


async def test_numpy_scalars_are_numbers() -> None:
    """They are accepted in results, arguments and state."""
    app = App()

    def mean(count: Any) -> float:
        return cast(float, np.float32(count / 2))

    @app.task
    async def double(count: int) -> Any:
        return np.int64(2 * count)

    @app.task
    async def analyse(ctx: Context) -> Any:
        await ctx.state.put("flag", np.bool_(True))
        values = [await ctx.step("mean", mean, np.int64(3)), await ctx.step("sum", lambda: {"a": np.uint8(1)})]
        return [*values, await ctx.state.get("flag"), await ctx.call(double, {"count": np.int32(2)})]

    async with AppTester(app) as tester:
        assert json.dumps(await tester.run("analyse", user="ann")) == '[1.5, {"a": 1}, true, 4]'
