"""A paced attempt gets the same replies from ctx.llm.chat, at the same cost, in fewer pieces."""

import asyncio
import json
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from coordinator.common.tls.certificates import Role, leaf_files
from coordinator.common.tls.provision import ensure
from tests.integration.worker_agent.sdk.llm.test_providers import CHAT, CLAUDE, GEMINI, RESPONSES, TOOLS, run
from tests.support.servers.llm import sse
from worker_agent import Context, ModelError, Outage
from worker_agent.runtime.output_ticks import start_pacing
from worker_agent.testing import ModelReply, StandInModel, ToolCall
from worker_agent.testing.stand_in.script import Fault

TEXT = " ".join(f"wörd{number}" for number in range(40))
each_api = pytest.mark.parametrize("name", [RESPONSES, CHAT, CLAUDE, GEMINI])


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch, small_trust_store: None) -> Iterator[StandInModel]:
    with StandInModel(word_delay_s=0.002) as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        yield running


async def ask(name: str) -> tuple[Any, list[str]]:
    """Return the reply, and the pieces that it has emitted."""
    pieces: list[str] = []

    async def handler(ctx: Context) -> Any:
        emit = ctx.emit

        async def record(value: Any) -> None:
            pieces.append(value)
            await emit(value)

        ctx.emit = record  # type: ignore[method-assign]
        reply = await ctx.llm.chat("hi", model=name, tools=TOOLS, stream=True)
        calls = [call["function"] for call in reply.tool_calls]
        return [reply.text, reply.reasoning, calls, reply.finish_reason, reply.completion_tokens]

    return await run(handler), pieces


@each_api
async def test_the_reply_is_the_same(model: StandInModel, name: str) -> None:
    model.script += 2 * [ModelReply(TEXT, reasoning="It is late.", tool_calls=[ToolCall("refund", {"order": 7})])]
    plain_reply, plain_pieces = await ask(name)
    start_pacing()
    paced_reply, paced_pieces = await ask(name)
    assert paced_reply == plain_reply
    assert "".join(paced_pieces) == TEXT
    assert paced_pieces[0] == plain_pieces[0]
    if name != GEMINI:
        assert len(paced_pieces) < len(plain_pieces)


@each_api
@pytest.mark.parametrize("fault", ["early_end", "error_event", "disconnect"])
async def test_half_a_reply_is_still_an_error(model: StandInModel, name: str, fault: Fault) -> None:
    model.script.append(ModelReply(TEXT, fault=fault))
    start_pacing()
    with pytest.raises((ModelError, Outage)):
        await ask(name)


async def test_reasoning_in_tags_stays_apart_from_the_answer(model: StandInModel) -> None:
    model.script.append(ModelReply(f"<think> {TEXT} </think>{TEXT}"))
    start_pacing()
    [text, reasoning, *_], pieces = await ask(CHAT)
    assert text == reasoning.strip() == "".join(pieces) == TEXT
    assert pieces[0].strip() == "wörd0"


async def test_any_client_reads_a_backlog_of_tls_records_in_one_tick(tmp_path: Path) -> None:
    """The relay stops reading between ticks. That would throttle a reply if httpcore suspended for each record."""
    ensure(tmp_path, "model", [(Role.WORKER, "model")])
    files = leaf_files(tmp_path, Role.WORKER, "model")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    token = sse({"choices": [{"delta": {"content": "a"}}]})
    has_begun = asyncio.Event()

    async def reply(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(token)
        await has_begun.wait()
        for _ in range(100):
            await response.write(token)
        await response.write(b"data: [DONE]\n\n")
        return response

    server = RawTestServer(reply)
    pieces: list[str] = []

    async def handler(ctx: Context) -> None:
        url = str(server.make_url("/v1/chat/completions"))
        body = {"model": "gpt-5.2", "messages": [{"role": "user", "content": "hi"}], "stream": True}
        async with httpx2.AsyncClient(verify=False) as http, http.stream("POST", url, json=body) as response:
            async for line in response.aiter_lines():
                if line.startswith("data: {"):
                    event = json.loads(line.removeprefix("data:"))
                    pieces.append(event["choices"][0]["delta"]["content"])
                    await ctx.emit(pieces[-1])
                    has_begun.set()

    start_pacing()
    await server.start_server(ssl=tls)
    async with server:
        await run(handler)
    assert pieces[:2] == ["a", 100 * "a"]
